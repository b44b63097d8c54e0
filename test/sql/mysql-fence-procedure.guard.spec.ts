import { Logger } from '@nestjs/common';
import { LockService, type LockStrategy } from 'nestjs-distributed-lock';
import {
  lockedRow,
  SpeedUpDistributedLock1798243200000 as SpeedUp,
  SpeedUpDistributedLockRows1798329600000 as SpeedUpRows,
  typeormLock,
} from 'nestjs-distributed-lock/typeorm';
import { type DataSource, EntitySchema, type QueryRunner } from 'typeorm';
import { eventually } from '../support/eventually';
import { startMysql } from '../support/servers/mysql-server';
import { compileWithDataSource } from '../support/typeorm/application';
import { LockBench, outcome, lockRequest } from '../support/typeorm/lock-bench';
import { Stock } from '../support/typeorm/stock.entity';

const MAPPED = { resources: { stock: Stock }, connectTimeout: 20_000 };

beforeAll(() => void Logger.overrideLogger(false));

async function tokenOf(strategy: LockStrategy, key: string, request = {}) {
  const lease = await strategy.acquire(lockRequest(key, { waitTime: 60_000, ...request }));
  await lease.transaction?.commit();
  await lease.release();
  return Number(lease.token);
}

function benchOf(...args: string[]) {
  const bench = new LockBench();
  beforeAll(async () => {
    await bench.open(() => startMysql({ args }));
    await bench.dataSource.manager.insert(Stock, { id: 1, sku: 'chair', quantity: 10 });
  });
  afterEach(() => bench.clear());
  afterAll(() => bench.close());
  const untilWaiting = (key: string, count: number) => {
    const observer = bench.strategy(MAPPED);
    return eventually('they wait', async () => (await observer.inspect?.(key))?.waiters.length === count);
  };
  const fence = (dataSource: DataSource, token: number, work = () => Promise.resolve(), waitTime = 60_000) =>
    bench
      .transactions({ waitTime }, dataSource)
      .run({ fences: [{ key: 'fenced', token }], signal: new AbortController().signal }, work);
  return { bench, untilWaiting, fence };
}

// With these settings, a wait that the server's own limit ends would cost the waiter its position.
describe('versions 4 and 5 on a MySQL that rolls back after waiting a second', () => {
  const { bench, untilWaiting, fence } = benchOf(
    '--innodb-rollback-on-timeout=ON',
    '--innodb-lock-wait-timeout=1',
  );
  const migrate = (way: 'up' | 'down') =>
    bench.dataSource.transaction(async (manager) => {
      for (const migration of [new SpeedUpRows(), new SpeedUp()])
        await migration[way](manager.queryRunner as QueryRunner);
    });

  afterEach(() => migrate('up'));

  async function openProcess(more?: Record<string, unknown>) {
    const dataSource = await bench.openDataSource({ poolSize: 1, more });
    const strategy = bench.strategy(MAPPED, dataSource);
    await strategy.connect?.();
    return { dataSource, strategy };
  }

  async function stateOf(dataSource: DataSource) {
    return [
      await dataSource.query(`SELECT ${bench.timeouts}, CONNECTION_ID(), RELEASE_ALL_LOCKS(), @@sql_mode, @@character_set_client,
        @@collation_connection, COALESCE(@distributed_lock_wait, @distributed_lock_held, @distributed_lock_query) IS NULL`),
      await dataSource.query("SHOW GLOBAL STATUS LIKE 'Prepared_stmt_count'"),
    ] as unknown[];
  }

  it.each(['succeeds', 'runs out', 'is aborted'])(
    'gives the connection back as it came when a wait %s',
    async (end) => {
      const { dataSource, strategy } = await openProcess();
      await dataSource.query(
        "SET NAMES latin1, SESSION sql_mode = 'ANSI_QUOTES', innodb_lock_wait_timeout = 7",
      );
      const before = await stateOf(dataSource);
      const holder = await bench.strategy(MAPPED).acquire(lockRequest('stock:1'));
      const giveUp = new AbortController();
      const request = { waitTime: end === 'runs out' ? 1_500 : 60_000, signal: giveUp.signal };
      const waiting = outcome(tokenOf(strategy, 'stock:1', request));
      if (end !== 'runs out') await untilWaiting('stock:1', 1);
      if (end === 'succeeds') await holder.release();
      if (end === 'is aborted') giveUp.abort(new Error('gone'));
      expect(await waiting).toBe({ succeeds: 'fine', 'runs out': 'LOCK_BUSY', 'is aborted': 'gone' }[end]);
      expect(await stateOf(dataSource)).toEqual(before);
    },
  );

  it('keeps the position of a waiter through several seconds', async () => {
    const holder = await bench.strategy().acquire(lockRequest('line'));
    const tokens: Promise<number>[] = [];
    for (const waitTime of [30_000, 60_000]) {
      tokens.push(tokenOf((await openProcess()).strategy, 'line', { waitTime }));
      await untilWaiting('line', tokens.length);
    }
    const ids =
      "SELECT ID FROM information_schema.PROCESSLIST WHERE TIME >= 3 AND INFO LIKE '%FOR_UPDATE /* distributed%'";
    await eventually(
      'both wait in their first statement',
      async () => (await bench.dataSource.query<[]>(ids)).length >= 2,
    );
    await holder.release();
    const [first, second] = await Promise.all(tokens);
    expect(first).toBeLessThan(second);
  });

  it('reads the row with the settings of the session', async () => {
    const Labelled = new EntitySchema<{ id: number; label: string }>({
      name: 'Labelled',
      tableName: 'stock',
      columns: {
        id: { type: 'int', primary: true },
        label: { type: 'varchar', virtualProperty: true, query: () => "SELECT 'é' || 'b' || COLLATION('')" },
      },
    });
    const dataSource = await bench.openDataSource({ poolSize: 1, more: { entities: [Labelled] } });
    await dataSource.query("SET SESSION sql_mode = 'PIPES_AS_CONCAT', collation_connection = utf8mb4_bin");
    const strategy = typeormLock({ resources: { stock: Labelled } });
    const application = await (await compileWithDataSource(dataSource, { strategy })).init();
    const row = await application.get(LockService).run('stock:1', () => lockedRow(Labelled));
    await application.close();
    expect(row).toEqual({ id: 1, label: 'ébutf8mb4_bin' });
  });

  it('locks the row in the session’s database when the table has another', async () => {
    await bench.dataSource.query('CREATE DATABASE db_locks');
    await bench.dataSource.query('CREATE TABLE db_locks.stock AS SELECT 2 AS id');
    const { dataSource, strategy } = await openProcess({ schema: 'db_locks', synchronize: true });
    expect(await dataSource.query('SHOW CREATE PROCEDURE db_locks.distributed_lock_acquire_v5')).toHaveLength(
      1,
    );
    expect(await outcome(tokenOf(strategy, 'stock:1'))).toBe('fine');
    expect(await outcome(tokenOf(strategy, 'stock:2'))).toBe('LOCK_TARGET_NOT_FOUND');
  });

  async function createUser(name: string, procedures: string[]) {
    await bench.dataSource.query(`CREATE USER ${name} IDENTIFIED BY ''`);
    const rights = [
      'SELECT, INSERT, UPDATE, DELETE ON distributed_lock',
      'INSERT ON distributed_lock_token',
      ...['grant', 'draw', 'begin', 'end', ...procedures].map(
        (part) => `EXECUTE ON PROCEDURE distributed_lock_${part}`,
      ),
    ];
    for (const right of rights) await bench.dataSource.query(`GRANT ${right} TO ${name}`);
    return openProcess({
      url: Object.assign(new URL(bench.server.url), { username: name, password: '' }).href,
    });
  }

  it('works for a user with the rights of version 3', async () => {
    const { dataSource, strategy } = await createUser('old_app', []);
    expect(await tokenOf(strategy, 'plain')).toBeGreaterThan(0);
    expect(await outcome(fence(dataSource, 1))).toBe('fine');
  });

  it('locks no row that its caller may not read', async () => {
    const { strategy } = await createUser('new_app', ['fence', 'acquire_v5']);
    await expect(tokenOf(strategy, 'stock:1')).rejects.toThrow(/denied to user 'new_app'.*stock/);
  });

  it('commits and serves running calls when the migration is reverted', async () => {
    const { dataSource, strategy } = await openProcess();
    const transactions = bench.transactions({}, dataSource);
    await transactions.connect?.();
    const holder = await strategy.acquire(lockRequest('stock:1'));
    await holder.transaction?.run(() => dataSource.manager.update(Stock, 1, { quantity: 3 }));
    const next = tokenOf(strategy, 'stock:1');
    await migrate('down');
    await holder.transaction?.commit();
    await holder.release();
    expect(await next).toBeGreaterThan(Number(holder.token));
    expect(await dataSource.manager.findOneBy(Stock, { id: 1 })).toMatchObject({ quantity: 3 });
    const request = { fences: [{ key: 'reverted', token: 1 }], signal: new AbortController().signal };
    expect(await transactions.run(request, () => Promise.resolve('done'))).toBe('done');
  });

  it('excludes a process of version 3, both ways', async () => {
    await migrate('down');
    const old = await openProcess();
    await migrate('up');
    const current = await openProcess();
    for (const [first, second] of [
      [old, current],
      [current, old],
    ]) {
      const holder = await first.strategy.acquire(lockRequest('stock:1'));
      const waiting = tokenOf(second.strategy, 'stock:1');
      await untilWaiting('stock:1', 1);
      await holder.release();
      expect(await waiting).toBeGreaterThan(Number(holder.token));
    }
  });

  it('lets a fence wait for the transaction of an earlier holder', async () => {
    const [first, second] = [await openProcess(), await openProcess()];
    const before = await stateOf(second.dataSource);
    await fence(first.dataSource, 7, async () => {
      expect(await outcome(fence(second.dataSource, 8, undefined, 1_500))).toBe('LOCK_BUSY');
    });
    expect(await outcome(fence(second.dataSource, 6))).toBe('LOCK_STALE');
    expect(await stateOf(second.dataSource)).toEqual(before);
  });
});

describe('versions 4 and 5 on a MySQL that allows no further prepared statement', () => {
  const { bench, untilWaiting } = benchOf('--max-prepared-stmt-count=16');

  it('waits for a lock, and locks its row', async () => {
    const greedy = await bench.openDataSource({ poolSize: 1 });
    for (let count = 0; count < 16; count += 1) await greedy.query(`PREPARE s${count} FROM 'DO 0'`);
    const holder = await bench.strategy(MAPPED).acquire(lockRequest('stock:1'));
    const free: unknown = await greedy.query('SELECT id FROM stock WHERE id = 1 FOR UPDATE SKIP LOCKED');
    const strategy = bench.strategy(MAPPED);
    const waiting = [tokenOf(strategy, 'stock:1'), tokenOf(strategy, 'stock:1')];
    await untilWaiting('stock:1', 1);
    await holder.release();
    expect(free).toEqual([]);
    for (const token of await Promise.all(waiting)) expect(token).toBeGreaterThan(Number(holder.token));
  });
});
