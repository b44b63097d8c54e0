import { AsyncResource } from 'node:async_hooks';
import { setTimeout as sleep } from 'node:timers/promises';
import { Logger } from '@nestjs/common';
import type { TestingModule } from '@nestjs/testing';
import { type Lease, LockLostError, LockService, memoryLock } from 'nestjs-distributed-lock';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import type { DataSource } from 'typeorm';
import { blocksOf } from '../docs/page';
import { eventually } from '../support/eventually';
import { compileWithDataSource } from '../support/typeorm/application';
import { describeWithTwin } from '../support/typeorm/lock-bench';

beforeAll(() => void Logger.overrideLogger(false));

describeWithTwin('MariaDB', 'the error of a lost lock', (bench, isPostgres) => {
  const cleanUps: (() => Promise<unknown>)[] = [];
  let locks: LockService;
  let dataSource: DataSource;
  let query: (sql: string) => Promise<unknown>;

  beforeAll(() => bench.dataSource.query('CREATE TABLE note (id int)'));
  beforeEach(() => bench.dataSource.query('DELETE FROM note'));
  afterEach(async () => {
    for (const cleanUp of cleanUps.splice(0).reverse()) await cleanUp();
  });

  async function open(app: TestingModule): Promise<void> {
    locks = (await app.init()).get(LockService);
    cleanUps.push(() => app.close());
  }

  async function withTypeorm(strategy = memoryLock(), ttl?: number): Promise<void> {
    dataSource = await bench.openDataSource();
    query = (sql) => dataSource.query(sql);
    await open(
      await compileWithDataSource(dataSource, { strategy, transactions: typeormTransactions({ ttl }) }),
    );
  }

  async function writeAndLose(lease: Lease): Promise<void> {
    await query('INSERT INTO note VALUES (1)');
    await locks.forceRelease('note:1');
    await eventually('it is lost', () => lease.isLost);
  }

  async function outcomeOf(call: Promise<unknown>) {
    const error = (await call.catch((thrown: unknown) => thrown)) as LockLostError;
    expect(error).toBeInstanceOf(LockLostError);
    const stored = (await bench.dataSource.query<unknown[]>('SELECT id FROM note')).length;
    return {
      stored,
      isRolledBack: error.isRolledBack,
      says: /may be done|rolled back/.exec(error.message)?.[0],
    };
  }

  const ROLLED_BACK = { stored: 0, isRolledBack: true, says: 'rolled back' };
  const MAY_BE_DONE = { stored: 1, isRolledBack: false, says: 'may be done' };

  const writeAgain = (lease: Lease) => writeAndLose(lease).then(() => query('INSERT INTO note VALUES (2)'));
  const transactional = (work: (lease: Lease) => Promise<unknown>) =>
    locks.run('note:1', work, { transaction: true });

  it.each([
    ['a call', () => transactional(writeAgain)],
    ['a step of a longer run', () => locks.run('note:1', () => transactional(writeAgain))],
  ])('agrees with its cause, and shows no way around the lock, if %s writes late', async (_, call) => {
    await withTypeorm();
    const lost = call();
    expect(await outcomeOf(lost)).toEqual(ROLLED_BACK);
    await expect(lost).rejects.toMatchObject({
      cause: { code: 'LOCK_LOST', reason: 'it was released by force', isRolledBack: true },
    });
    await expect(lost).rejects.not.toThrow('outsideLocks()');
  });

  it('names afterCommit(), and then outsideLocks(), to a write that follows an ordinary rollback', async () => {
    await withTypeorm();
    let write!: () => Promise<unknown>;
    const fail = () => {
      write = AsyncResource.bind(() => query('INSERT INTO note VALUES (1)'));
      return Promise.reject(new Error('sold out'));
    };
    await expect(transactional(fail)).rejects.toThrow('sold out');
    await expect(write()).rejects.toThrow(/afterCommit\(\(\) => …\).*outsideLocks\(/);
  });

  if (isPostgres)
    it('names outsideLocks() to a write that follows a failed query', async () => {
      await withTypeorm();
      const audit = () => query('SELECT missing FROM note').catch(() => query('INSERT INTO note VALUES (1)'));
      await expect(transactional(audit)).rejects.toThrow(
        'Only if the later query must outlive the rollback, as a log entry must, send it in outsideLocks(',
      );
    });

  it('says so at the release of a lease that is a transaction', async () => {
    await withTypeorm(typeormLock());
    const lease = await locks.acquire('note:1');
    await lease.run(() => query('INSERT INTO note VALUES (1)'));
    await locks.forceRelease('note:1');
    expect(await outcomeOf(lease.release())).toEqual(ROLLED_BACK);
  });

  it.each([
    ['a query', () => query('INSERT INTO note VALUES (2)')],
    ['a timer', () => sleep(50)],
    ['the commit', () => undefined],
  ])('names the ttl of the transactions if %s follows blocking work', async (_, next) => {
    await withTypeorm(memoryLock(), 1_000);
    const block = async () => {
      await query('INSERT INTO note VALUES (1)');
      Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 2_000);
      await next();
    };
    const call = locks.run('note:1', block, { transaction: true, ttl: '2m' });
    await expect(call).rejects.toThrow('typeormTransactions({ ttl })');
    // The process may only have been paused, so the usual advice on a retry holds.
    await expect(call).rejects.not.toHaveProperty('remedy', expect.stringContaining('ttl'));
    expect(await outcomeOf(call)).toMatchObject({ stored: 0 });
  });

  const pause = async () => void Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 4_500);

  it.each<[string, () => Promise<unknown>]>([
    ['in a nested call', () => locks.run('note:2', pause, { ttl: 3_000 })],
    [
      'before a nested transaction',
      () => pause().then(() => dataSource.transaction(() => query('SELECT 1'))),
    ],
  ])('says "rolled back" after a pause %s', async (_, nested) => {
    await withTypeorm(typeormLock());
    const work = () => query('INSERT INTO note VALUES (1)').then(nested);
    expect(await outcomeOf(locks.run('note:1', work, { ttl: 3_000 }))).toEqual(ROLLED_BACK);
  });

  it('is not logged for a failed query, whose error the caller gets', async () => {
    await withTypeorm(typeormLock());
    using warn = jest.spyOn(Logger.prototype, 'warn');
    const fail = () => locks.run('note:2', () => query('SELECT missing FROM note'));
    await expect(fail()).rejects.toThrow('missing');
    await expect(locks.run('note:1', fail)).rejects.toThrow('missing');
    expect(warn).not.toHaveBeenCalled();
  });

  it("names the cure if a runner's rollback has undone an awaited write beside it", async () => {
    await withTypeorm(typeormLock());
    using warn = jest.spyOn(Logger.prototype, 'warn');
    const work = async () => {
      const runner = dataSource.createQueryRunner();
      await runner.startTransaction();
      await query('INSERT INTO note VALUES (1)');
      await runner.rollbackTransaction().finally(() => runner.release());
      throw new Error('declined');
    };
    await expect(locks.run('note:1', work)).rejects.toThrow('declined');
    expect(warn).toHaveBeenCalledWith(
      expect.stringMatching(/Send that work through the manager .*\w\. The method then/),
    );
  });

  if (isPostgres)
    it.each([
      ['a timer', (signal: AbortSignal) => sleep(60_000, undefined, { signal })],
      ['axios', () => Promise.reject(Object.assign(new Error('canceled'), { code: 'ERR_CANCELED' }))],
    ])('is logged if a caught query cancels %s', async (_, cancelled) => {
      await withTypeorm(typeormLock());
      using warn = jest.spyOn(Logger.prototype, 'warn');
      const work = ({ signal }: Lease) => query('SELECT missing FROM note').catch(() => cancelled(signal));
      await expect(locks.run('note:1', work)).rejects.toThrow(/aborted|canceled/);
      expect(warn).toHaveBeenCalledWith(expect.stringContaining('lost its lock on note:1: a query failed'));
    });

  it('names a wrong clock, and ends as troubleshooting.md says', async () => {
    const transactions = bench.transactions();
    const callAt = (hours: number) => {
      const fences = [{ key: 'stock:42', token: (Date.now() + hours * 3_600_000) * 1_000 }];
      return transactions.run({ fences, signal: new AbortController().signal }, () =>
        Promise.resolve('stored'),
      );
    };
    await callAt(9);
    await expect(callAt(0)).rejects.toThrow(/in the future.*clock was probably ahead/);
    await bench.dataSource.query(blocksOf('docs/troubleshooting.md', 'sql')[0]);
    expect(await callAt(0)).toBe('stored');
    await expect(callAt(-9)).rejects.toThrow(/in the past.*clock is behind/);
    expect(await callAt(0)).toBe('stored');
  });

  it('says that the work may be done without a transaction', async () => {
    await withTypeorm();
    expect(await outcomeOf(locks.run('note:1', writeAndLose))).toEqual(MAY_BE_DONE);
  });

  it('says that the work may be done after a commit that the library couldn’t refuse', async () => {
    await withTypeorm(typeormLock());
    if (!isPostgres) await query('CREATE PROCEDURE finish() COMMIT');
    const call = locks.run('note:1', async () => {
      await query('INSERT INTO note VALUES (1)');
      if (!isPostgres) return query('CALL finish()');
      await ((await dataSource.createQueryRunner().connect()) as { query: typeof query }).query('COMMIT');
      return query('SELECT 1');
    });
    expect(await outcomeOf(call)).toEqual(MAY_BE_DONE);
  });
});
