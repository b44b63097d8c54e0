import { LockLostError, outsideLocks } from 'nestjs-distributed-lock';
import { DataSource, type EntityManager } from 'typeorm';
import { gate } from '../../../libs/lock/src/testing/strategy-contract/assertions';
import { describeRunners, MANAGER, untilLost } from './runner-bench';

class Context {}

describeRunners('A query runner around a transactional call', (bench) => {
  const failure = new Error('declined');
  const write = () => bench.write('a');
  /** The rows that outlast the rollback of a runner around the work. */
  const survivorsOf = async (work: (manager: EntityManager) => Promise<unknown>) => {
    const ending = bench.transaction(({ manager }) => work(manager).then(() => Promise.reject(failure)));
    await expect(ending).rejects.toBe(failure);
    return bench.stored();
  };

  it.each<[string, (manager: EntityManager) => unknown]>([
    ['under a symbol of an instance', (manager) => Object.assign(new Context(), { [MANAGER]: manager })],
    ['under a hidden symbol', (value) => Object.defineProperty({ [Symbol()]: null }, MANAGER, { value })],
    ['as a runner under a symbol', ({ queryRunner }) => ({ [MANAGER]: queryRunner })],
    ['as the manager of a plain object', (manager) => ({ manager })],
    ['in an object without a prototype', (manager) => ({ __proto__: null, manager })],
  ])('is found %s', async (_, contextOf) => {
    expect(await survivorsOf((manager) => bench.call(write, contextOf(manager)))).toEqual([]);
  });

  it('is found beside the runner of another data source', async () => {
    const other = await new DataSource(bench.source.options).initialize();
    const survivors = survivorsOf((manager) =>
      bench.transaction(
        (runner) => bench.call(write, { [Symbol()]: runner.manager, [MANAGER]: manager }),
        other.createQueryRunner(),
      ),
    );
    expect(await survivors.finally(() => other.destroy())).toEqual([]);
  });

  const get = (): never => {
    throw new Error('The code of an argument has run.');
  };

  it.each<[string, (manager: EntityManager) => unknown]>([
    ['behind a getter', () => Object.defineProperties({}, { [MANAGER]: { get }, manager: { get } })],
    ['in a proxy', (manager) => new Proxy({ manager }, { ownKeys: get, getPrototypeOf: get })],
    ['as the manager of an instance', (manager) => Object.assign(new Context(), { manager })],
    ['further inside', (manager) => ({ context: { [MANAGER]: manager } })],
  ])('is not looked for %s', async (_, contextOf) => {
    expect(await survivorsOf((manager) => bench.call(write, contextOf(manager)))).toEqual(['a']);
  });

  it.each<[string, (context: object) => Promise<unknown>]>([
    ['the handler of an event', (context) => bench.methods.handle(bench.key, context, write)],
    [
      'a call inside such a handler',
      (context) => bench.methods.handle(bench.key, context, () => bench.call(write, context)),
    ],
    ['a batch', (context) => bench.methods.batch(bench.key, context, [write])],
    ['a call under outsideLocks()', (context) => outsideLocks(() => bench.call(write, context))],
    [
      'a nested call under outsideLocks()',
      (context) =>
        outsideLocks(() => bench.methods.plain('other', context, () => bench.call(write, context))),
    ],
  ])('lets %s commit alone', async (_, call) => {
    expect(await survivorsOf((manager) => call({ manager }))).toEqual(['a']);
  });

  it('is found if it has itself begun under outsideLocks()', async () => {
    expect(await outsideLocks(() => survivorsOf((manager) => bench.call(write, { manager })))).toEqual([]);
  });

  it('is joined under outsideLocks() if its manager is passed directly', async () => {
    expect(await survivorsOf((manager) => outsideLocks(() => bench.call(write, manager)))).toEqual([]);
  });

  it('keeps no plain lock whose method leaves the context unused', async () => {
    await bench.transaction(async ({ manager }) => {
      await bench.methods.plain(bench.key, { manager }, () => Promise.resolve());
      const next = outsideLocks(() => bench.methods.plain(bench.key, {}, () => Promise.resolve('free')));
      expect(await next).toBe('free');
    });
  });

  it('keeps the lock until its commit, with more requests than connections', async () => {
    const request = async () => {
      await Promise.resolve();
      await bench.transaction(async ({ manager }) => {
        await bench.call(async () => bench.write(String((await bench.stored()).length), manager), {
          manager,
        });
        await manager.query('SELECT 1');
      });
    };
    await Promise.all(Array.from({ length: 12 }, request));
    expect(new Set(await bench.stored()).size).toBe(12);
  });

  it.each([
    { around: 1, inside: 0 },
    { around: 0, inside: 1 },
    { around: 2, inside: 2 },
  ])(
    'rolls back after a loss, nested $around times around and $inside inside',
    async ({ around, inside }) => {
      const runner = bench.source.createQueryRunner();
      const nest = (depth: number, work: () => Promise<unknown>): Promise<unknown> =>
        depth === 0 ? work() : bench.transaction(() => nest(depth - 1, work), runner);
      const method = () => nest(inside, () => write().then(untilLost));
      const request = nest(1 + around, () => bench.callBriefly(method, runner));
      await expect(request).rejects.toThrow(LockLostError);
      expect([runner.isReleased, await bench.stored()]).toEqual([true, []]);
    },
  );

  it('refuses the first write of a call while its ROLLBACK is under way', async () => {
    const runner = bench.source.createQueryRunner();
    await runner.startTransaction();
    await bench.call(write, runner);
    const [hasLock, isRollingBack] = [gate(), gate()];
    const logQuery = jest.spyOn(bench.source.logger, 'logQuery');
    logQuery.mockImplementation((sql: string) => sql === 'ROLLBACK' && isRollingBack.open());
    const late = bench.methods.plain('other', {}, async () => {
      hasLock.open();
      await isRollingBack.passed;
      await bench.write('late', runner.manager);
    });
    await hasLock.passed;
    const [end] = await Promise.allSettled([late, runner.rollbackTransaction()]);
    await runner.release();
    expect([end.status, await bench.stored()]).toEqual(['rejected', []]);
  });

  it('fails a call whose method rolls it back and returns', async () => {
    const runner = bench.source.createQueryRunner();
    await runner.startTransaction();
    const call = bench.call(() => write().then(() => runner.rollbackTransaction()), runner);
    await expect(call.finally(() => runner.release())).rejects.toThrow('has sent ROLLBACK');
    expect([runner.isTransactionActive, await bench.stored()]).toEqual([false, []]);
  });

  it('can be rolled back by the method after a loss', async () => {
    const runner = bench.source.createQueryRunner();
    await runner.startTransaction();
    const call = bench.call(async () => {
      await bench.loseLock();
      await runner.rollbackTransaction();
      await expect(bench.write('late', runner.manager)).rejects.toThrow(LockLostError);
      throw failure;
    }, runner);
    await expect(call.finally(() => runner.release())).rejects.toBe(failure);
    expect(runner.isTransactionActive).toBe(false);
  });
});
