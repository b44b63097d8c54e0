import type { LockStrategy } from 'nestjs-distributed-lock';
import { query } from '../support/sql-locks';
import { TcpProxy } from '../support/tcp-proxy';
import { describeOnDatabases, outcome, lockRequest } from '../support/typeorm/lock-bench';

const ONCE = { waitTime: 0, ttl: 600_000 };

describeOnDatabases('a non-waiting call of typeormLock', (bench, isPostgres, isMysql) => {
  let proxy: TcpProxy;

  /** A strategy whose pool has three idle connections through the proxy, which have run the statement. */
  async function open(statement = 'SELECT 1'): Promise<LockStrategy> {
    const dataSource = await bench.openDataSource({
      more: { url: Object.assign(new URL(bench.server.url), { port: proxy.port }).href },
    });
    const lock = bench.strategy({ connectTimeout: 60_000 }, dataSource);
    await (await lock.acquire(lockRequest('first'))).release();
    const runners = [1, 2, 3].map(() => dataSource.createQueryRunner());
    await Promise.all(runners.map((runner) => runner.query(statement)));
    await Promise.all(runners.map((runner) => runner.release()));
    return lock;
  }

  beforeAll(async () => (proxy = await TcpProxy.open(bench.server)));

  afterAll(() => proxy.close());

  it.each([
    ['closed', 0],
    ['reset', 0],
    ['reset after delivery', 0],
    ['reset after delivery', 600_000],
  ] as const)('gets its lock when the pool is %s, with holdAtLeast %i', async (way, holdAtLeast) => {
    const [lock, key] = [await open(), `${way}:${holdAtLeast}`];
    proxy.makeStale(way);
    await lock.acquire(lockRequest(key, { ...ONCE, holdAtLeast }));
    expect(await outcome(bench.strategy().acquire(lockRequest(key, ONCE)))).toBe('LOCK_BUSY');
  });

  it('is busy when another process holds the lock, also behind a call of its own', async () => {
    const lock = await open();
    const held = await bench.strategy().acquire(lockRequest('held', ONCE));
    proxy.makeStale('reset');
    const calls = [1, 2].map(() => outcome(lock.acquire(lockRequest('held', ONCE))));
    expect([await Promise.all(calls), held.signal.aborted]).toEqual([['LOCK_BUSY', 'LOCK_BUSY'], false]);
  });

  it('leaves connections that have become read-only', async () => {
    const lock = await open(`SET SESSION ${isPostgres ? 'CHARACTERISTICS AS ' : ''}TRANSACTION READ ONLY`);
    expect(await outcome(lock.acquire(lockRequest('job', ONCE)))).toBe('fine');
  });

  // The account may not change that setting.
  if (isMysql) return;

  it('fails after one new connection when the server stays read-only', async () => {
    bench.needsOwnServer();
    const setNewSessions = (isReadOnly: boolean): Promise<unknown> =>
      query(
        bench.server.url,
        ...(isPostgres
          ? [
              'SET default_transaction_read_only = off',
              `ALTER ROLE CURRENT_USER SET default_transaction_read_only = ${isReadOnly}`,
            ]
          : [`SET GLOBAL TRANSACTION READ ${isReadOnly ? 'ONLY' : 'WRITE'}`]),
      );
    const lock = await open();
    await setNewSessions(true);
    proxy.makeStale('reset');
    const { opened } = proxy;
    const refused = await outcome(lock.acquire(lockRequest('job', ONCE)));
    await setNewSessions(false);
    expect([refused, proxy.opened - opened]).toEqual(['LOCK_UNAVAILABLE', 1]);
    expect(await outcome(lock.acquire(lockRequest('job', ONCE)))).toBe('fine');
  });
});

describeOnDatabases('a fenced transaction', (bench, isPostgres) => {
  it.each(['read-only', 'closed', 'reset', 'reset after delivery'] as const)(
    'runs its work once when the pool is %s',
    async (way) => {
      const proxy = await TcpProxy.open(bench.server);
      const url = Object.assign(new URL(bench.server.url), { port: proxy.port }).href;
      const dataSource = await bench.openDataSource({ more: { url } });
      const transactions = bench.transactions({ ttl: 600_000, waitTime: 20_000 }, dataSource);
      await transactions.connect?.();
      const readOnly = `SET SESSION ${isPostgres ? 'CHARACTERISTICS AS ' : ''}TRANSACTION READ ONLY`;
      const runners = [1, 2, 3].map(() => dataSource.createQueryRunner());
      await Promise.all(runners.map((runner) => runner.query(way === 'read-only' ? readOnly : 'SELECT 1')));
      await Promise.all(runners.map((runner) => runner.release()));
      if (way !== 'read-only') proxy.makeStale(way);
      const work = jest.fn(() => Promise.resolve());
      const ended = await outcome(
        transactions.run({ fences: [{ key: way, token: 1 }], signal: new AbortController().signal }, work),
      );
      await bench.clear().finally(() => proxy.close());
      expect([ended, work.mock.calls.length]).toEqual(['fine', 1]);
    },
  );
});
