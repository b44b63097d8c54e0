import { createLocks } from 'nestjs-distributed-lock';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { ORM_SETUPS, setupsOn, startApplication } from '../programs/applications';
import { createStock } from '../support/orms/orm-application';
import { startPgpool, type PgpoolServer } from '../support/servers/pgpool-server';
import { startPostgres, type PostgresServer } from '../support/servers/postgres-server';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import { query } from '../support/sql-locks';
import { TcpProxy } from '../support/tcp-proxy';
import { LockBench, outcome, lockRequest } from '../support/typeorm/lock-bench';
import { Stock } from '../support/typeorm/stock.entity';

const bench = new LockBench();
const WITHOUT_FENCES = { fences: [], signal: new AbortController().signal };
let primary: PostgresServer;
let standby: PostgresServer;
let redis: RedisServer;

beforeAll(async () => {
  [primary, redis] = await Promise.all([startPostgres(), startRedis()]);
  await bench.open(() => Promise.resolve(primary));
  await createStock(bench);
  await bench.dataSource.manager.insert(Stock, { id: 1, sku: 'chair', quantity: -1 });
  standby = await startPostgres({ standbyOf: primary });
  // So every read from the standby finds -1.
  await query(standby.url, 'SELECT pg_wal_replay_pause()');
});
beforeEach(() => bench.dataSource.query('UPDATE stock SET quantity = 0'));
afterEach(() => bench.clear());
afterAll(async () => {
  await Promise.all([standby.stop(), redis.stop()]);
  await bench.close();
});

const READ = 'SELECT quantity FROM stock';

describe.each<[string, Record<string, string>, number]>([
  ['its defaults', {}, -1],
  ['a list of the functions that write', { write_function_list: 'nextval', allow_sql_comments: 'on' }, -1],
  ['all reads on the primary', { database_redirect_preference_list: 'postgres:primary' }, 0],
])('behind Pgpool-II with %s', (_, settings, outside) => {
  let pgpool: PgpoolServer;
  const open = () => bench.openDataSource({ more: { url: pgpool.url } });

  beforeAll(async () => (pgpool = await startPgpool(primary, standby, settings)));
  afterAll(() => pgpool.stop());

  it(`a read outside transactions finds ${outside}`, async () => {
    expect(await (await open()).query(READ)).toEqual([{ quantity: outside }]);
  });

  it.each([...setupsOn(true), ...ORM_SETUPS].filter(({ strategy }) => strategy !== 'memoryLock'))(
    '$strategy and $client lose no update, also in savepoints',
    async (setup) => {
      const app = await startApplication(setup, { database: pgpool.url, redis: redis.url });
      const add = async () =>
        app.query(`UPDATE stock SET quantity = ${Number((await app.rows(READ))[0]['quantity']) + 1}`);
      const locked = (key: string, work: () => Promise<unknown>) =>
        app.locks.run(key, work, { transaction: true, waitTime: 60_000 });
      try {
        await Promise.all([locked('a', add), locked('a', add)]);
        await app.transaction(() => locked('a', add));
        await locked('a', async () => {
          await expect(locked('b', () => add().then(() => app.query('SELECT 1 / 0')))).rejects.toThrow();
          await locked('c', add);
        });
      } finally {
        await app.close();
      }
      expect(await bench.dataSource.query(READ)).toEqual([{ quantity: 4 }]);
    },
  );

  it('a transaction of TypeORM without fences reads from the primary', async () => {
    const source = await open();
    const run = () => bench.transactions({}, source).run(WITHOUT_FENCES, () => source.query(READ));
    expect([await run(), await source.transaction(run)]).toEqual([[{ quantity: 0 }], [{ quantity: 0 }]]);
  });

  it.each([0, 600_000])(
    'typeormLock() refuses, shows and frees a mapped row, with holdAtLeast %i',
    async (holdAtLeast) => {
      const options = { resources: { stock: Stock }, connectTimeout: 60_000 };
      const source = await open();
      const [one, other] = [bench.strategy(options, await open()), bench.strategy(options, source)];
      const ask = (waitTime: number) => other.acquire(lockRequest('stock:1', { waitTime, holdAtLeast }));
      await one.acquire(lockRequest('stock:1', { holdAtLeast, ttl: 600_000 }));
      expect([await outcome(ask(0)), await outcome(ask(50))]).toEqual(['LOCK_BUSY', 'LOCK_BUSY']);
      await source.transaction(async (manager) => {
        expect(await outcome(ask(50))).toBe('LOCK_BUSY');
        await manager.query('UPDATE stock_order SET buyer = buyer');
      });
      expect(await other.inspect?.('stock:1')).toMatchObject({ held: true });
      expect(await other.forceRelease?.('stock:1')).toBe(true);
      const lease = await other.acquire(lockRequest('stock:1'));
      expect(await lease.transaction?.run(() => source.query(READ))).toEqual([{ quantity: 0 }]);
      await lease.release();
    },
  );

  it('a call ends the session of its broken try, and causes no fail-over', async () => {
    const proxy = await TcpProxy.open(pgpool);
    const url = Object.assign(new URL(pgpool.url), { port: proxy.port }).href;
    const lock = bench.strategy({ connectTimeout: 30_000 }, await bench.openDataSource({ more: { url } }));
    await lock.connect?.();
    proxy.makeStale('reset after delivery');
    const ended = await outcome(lock.acquire(lockRequest('orphan')));
    await bench.clear().finally(() => proxy.close());
    expect([ended, /degenerat/.test(pgpool.output)]).toEqual(['fine', false]);
  });

  it('sqlLock() reads its leases from the primary', async () => {
    await using locks = await createLocks({ strategy: sqlLock({ url: pgpool.url }) });
    await using lease = await locks.acquire('job');
    expect(await locks.inspect('job')).toMatchObject({ holders: [{ token: lease.token }] });
  });
});

describe('without Pgpool-II', () => {
  it.each([0, 1])('a data source probes until it has an answer, after %i broken probes', async (broken) => {
    const source = await bench.openDataSource();
    const sent: string[] = [];
    const probes = (): number => sent.filter((text) => text.startsWith('SHOW')).length;
    jest.spyOn(source.logger, 'logQuery').mockImplementation((text) => {
      sent.push(text);
      if (text.startsWith('SHOW') && probes() <= broken) throw new Error('the connection broke');
    });
    const [lock, transactions] = [bench.strategy({}, source), bench.transactions({}, source)];
    await lock.connect?.();
    await (await lock.acquire(lockRequest('first'))).release();
    await transactions.connect?.();
    const before = sent.length;
    await transactions.run(WITHOUT_FENCES, () => Promise.resolve());
    expect(sent.slice(before)).toEqual([expect.stringMatching(/^BEGIN.*;SELECT/), 'COMMIT']);
    expect(probes()).toBe(broken + 1);
  });
});
