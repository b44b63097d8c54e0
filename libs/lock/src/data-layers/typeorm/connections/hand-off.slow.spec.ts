// A commit shares its message with the next call's try for its lock. Whatever happens to the try, the committed call resolves.
import { once } from 'node:events';
import { type AddressInfo, connect, createServer } from 'node:net';
import { setTimeout as sleep } from 'node:timers/promises';
import type { LockStrategy } from 'nestjs-distributed-lock';
import { SpeedUpDistributedLockCommits1798416000000 as Version6 } from 'nestjs-distributed-lock/typeorm';
import { type DataSource, EntitySchema } from 'typeorm';
import { eventually } from 'test/support/eventually';
import { describeOnDatabases, outcome, wish } from 'test/support/typeorm/lock-bench';
import { Order, Stock } from 'test/support/typeorm/stock.entity';

const id = { type: 'int', primary: true } as const;
const Part = new EntitySchema({ name: 'part', columns: { id } });

/** The table `stock` with a column that the database computes. */
function stockWith(query: string) {
  return new EntitySchema({
    name: 'Computed',
    tableName: 'stock',
    columns: { id, computed: { type: 'int', virtualProperty: true, query: () => query } },
  });
}

/** A proxy for MySQL and MariaDB that delivers the answer to a commit in small pieces. */
function splitter(port: number, isOn: () => boolean) {
  return createServer((client) => {
    const server = connect(port, '127.0.0.1');
    client.setNoDelay().pipe(server);
    const pass = async () => {
      for await (const answer of server as AsyncIterable<Buffer>) {
        const size = isOn() && answer.includes('was_open') ? 1 : answer.length;
        for (let at = 0; at < answer.length; at += size)
          await sleep(1, client.write(answer.subarray(at, at + size)));
      }
    };
    client.on('error', () => undefined).on('close', () => server.destroy());
    void outcome(pass()).then(() => client.destroy());
  });
}

describeOnDatabases('a call that commits before the next one', (bench, isPostgres) => {
  beforeAll(async () => {
    await bench.dataSource.manager.insert(Stock, { id: 1, sku: 'chair', quantity: 0 });
    if (!isPostgres) return;
    await bench.dataSource.query(`CREATE TABLE part (id int PRIMARY KEY) PARTITION BY RANGE (id);
      CREATE TABLE part_1 PARTITION OF part FOR VALUES FROM (0) TO (100); INSERT INTO part VALUES (1)`);
  });

  beforeEach(() => bench.dataSource.query('DELETE FROM stock_order'));

  async function openProcess(resources: Record<string, EntitySchema | typeof Stock>, url = bench.server.url) {
    const sent: string[] = [];
    const logger = { logQuery: (sql: string) => sent.push(sql), logQueryError() {}, log() {} };
    const entities = [...new Set([Stock, Order, ...Object.values(resources)])];
    const dataSource = await bench.openDataSource({ more: { entities, logger, url } });
    return { dataSource, sent, strategy: bench.strategy({ resources, maxConnections: 1 }, dataSource) };
  }

  async function lockOnce(strategy: LockStrategy, key: string, work = () => Promise.resolve()) {
    const lease = await strategy.acquire(wish(key, { waitTime: 60_000, ttl: 60_000 }));
    await lease.transaction?.run(work);
    await lease.transaction?.commit();
    await lease.release();
  }

  /** Commits an order while a call for the key waits for the connection. */
  async function commitBefore(
    { dataSource, strategy }: { dataSource: DataSource; strategy: LockStrategy },
    key: string,
    { before = () => Promise.resolve(), work = () => Promise.resolve() } = {},
  ) {
    const lease = await strategy.acquire(wish('first'));
    await lease.transaction?.run(() => dataSource.query("INSERT INTO stock_order (buyer) VALUES ('a')"));
    await before();
    const next = outcome(lockOnce(strategy, key, work));
    await new Promise((resolve) => setImmediate(resolve));
    const committed = await outcome(lease.transaction?.commit() ?? Promise.resolve());
    await outcome(lease.release());
    return { result: [committed, await bench.dataSource.manager.count(Order)], next };
  }

  it('is stored when the next call’s entity has a column with wrong SQL', async () => {
    const process = await openProcess({ stock: stockWith('SELECT FROM WHERE') });
    const { result, next } = await commitBefore(process, 'stock:1');
    expect([...result, await next]).toEqual(['fine', 1, 'fine']);
  });

  it('is stored when the next call’s table has an impossible name', async () => {
    const process = await openProcess({ none: new EntitySchema({ name: 'no\0table ', columns: { id } }) });
    const { result, next } = await commitBefore(process, 'none:1');
    expect(result).toEqual(['fine', 1]);
    expect(await next).not.toBe('fine');
  });

  it('is stored when a transformer makes the next call’s key very long', async () => {
    const transformer = { to: (sku: string) => sku.replaceAll('x', 'xxxx'), from: (sku: string) => sku };
    const columns = { sku: { type: 'varchar', primary: true, transformer } } as const;
    const process = await openProcess({
      sku: new EntitySchema({ name: 'Sku', tableName: 'stock', columns }),
    });
    await lockOnce(process.strategy, 'sku:chair');
    const { result, next } = await commitBefore(process, `sku:${'x'.repeat(500)}`);
    expect([...result, await next]).toEqual(['fine', 1, 'LOCK_TARGET_NOT_FOUND']);
  });

  it('resolves while the next call’s row is slow to read', async () => {
    // The column is slow for as long as another session has a named lock. On PostgreSQL it sleeps, which no lock_timeout ends.
    if (isPostgres) {
      await bench.dataSource.query(`CREATE FUNCTION slow() RETURNS int LANGUAGE plpgsql AS $$BEGIN
        WHILE NOT pg_try_advisory_xact_lock(7) LOOP PERFORM pg_sleep(0.01); END LOOP; RETURN 1; END$$`);
    }
    const slow = isPostgres ? 'SELECT slow()' : "SELECT GET_LOCK('slow', 60)";
    const process = await openProcess({ stock: stockWith(slow) });
    await lockOnce(process.strategy, 'stock:1');
    const other = bench.dataSource.createQueryRunner();
    const before = async () => void (await other.query(isPostgres ? `BEGIN; ${slow}` : slow));
    const { result, next } = await commitBefore(process, 'stock:1', { before });
    await other.query(isPostgres ? 'COMMIT' : "DO RELEASE_LOCK('slow')");
    await other.release();
    expect([...result, await next]).toEqual(['fine', 1, 'fine']);
  });

  if (!isPostgres) {
    it('resolves when its answer comes in pieces, and the next call hangs', async () => {
      let isSplitting = false;
      const proxy = splitter(bench.server.port, () => isSplitting)
        .listen(0, '127.0.0.1')
        .unref();
      await once(proxy, 'listening');
      const url = Object.assign(new URL(bench.server.url), { port: (proxy.address() as AddressInfo).port });
      const process = await openProcess({ stock: stockWith("SELECT GET_LOCK('slow', 60)") }, url.href);
      await lockOnce(process.strategy, 'stock:1');
      // The check of the table reads the same word in a long text, which would take seconds in pieces.
      isSplitting = true;
      const other = bench.dataSource.createQueryRunner();
      const before = async () => void (await other.query("DO GET_LOCK('slow', 60)"));
      const { result, next } = await commitBefore(process, 'stock:1', { before });
      await other.query("DO RELEASE_LOCK('slow')");
      await other.release();
      expect([...result, await next]).toEqual(['fine', 1, 'fine']);
      // Otherwise the commit has waited until its connection was ended, and the next call has begun anew.
      expect(process.sent.at(-2)).toContain('commit and try');
      await bench.clear();
      proxy.close();
    });
    return;
  }

  async function migrate(way: 'up' | 'down') {
    const runner = bench.dataSource.createQueryRunner();
    await new Version6()[way](runner).finally(() => runner.release());
  }

  it.each([
    ['down', 5],
    ['up', 3],
  ] as const)('after the migration %s, hands a free lock off in %i statements', async (way, count) => {
    await migrate(way);
    const process = await openProcess({});
    let rival: unknown;
    const work = async () =>
      void (rival = await outcome(bench.strategy().acquire(wish('plain', { waitTime: 0 }))));
    const { result, next } = await commitBefore(process, 'plain', { work });
    expect([...result, await next, rival]).toEqual(['fine', 1, 'fine', 'LOCK_BUSY']);
    expect(process.sent.slice(-2).map((sql) => sql.split(';').length)).toEqual([count, 1]);
  });

  it('is stored when that migration is reverted under it', async () => {
    const { result, next } = await commitBefore(await openProcess({}), 'plain', {
      before: () => migrate('down'),
    });
    expect([...result, await next.finally(() => migrate('up'))]).toEqual(['fine', 1, 'fine']);
  });

  it.each([
    ['REINDEX TABLE stock', 'stock:1'],
    ['REINDEX INDEX part_1_pkey', 'part:1'],
    ['LOCK TABLE part_1', 'part:1'],
    ['REINDEX TABLE distributed_lock', 'plain'],
    ['ALTER SEQUENCE distributed_lock_sequence CACHE 1', 'plain'],
  ])('resolves while %s blocks the next call', async (statement, key) => {
    const process = await openProcess({ stock: Stock, part: Part });
    await lockOnce(process.strategy, key);
    const migration = bench.dataSource.createQueryRunner();
    let blocking: Promise<unknown> | undefined;
    // It may have to wait for the first call, and then gets its lock between the commit and the try.
    const before = async () => {
      blocking = migration.query(`BEGIN; ${statement}`);
      const locks =
        "SELECT 1 FROM pg_locks WHERE locktype = 'relation' AND mode ~ '^(Access|ShareRow)Exclusive'";
      await eventually(
        'it has asked for its lock',
        async () => (await bench.dataSource.query<[]>(locks)).length > 0,
      );
    };
    const { result, next } = await commitBefore(process, key, { before });
    await blocking;
    await migration.query('ROLLBACK');
    await migration.release();
    expect([...result, await next]).toEqual(['fine', 1, 'fine']);
    expect(process.sent.filter((sql) => sql.startsWith('COMMIT;BEGIN'))).toHaveLength(1);
  });

  it('resolves when the next call’s try ends the connection', async () => {
    await bench.dataSource.query('CREATE SEQUENCE reads');
    const atSecondRead =
      "SELECT CASE nextval('reads') WHEN 2 THEN pg_terminate_backend(pg_backend_pid()) END";
    const process = await openProcess({ stock: stockWith(atSecondRead) });
    await lockOnce(process.strategy, 'stock:1');
    const { result, next } = await commitBefore(process, 'stock:1');
    expect([...result, await next]).toEqual(['fine', 1, 'fine']);
    expect(await bench.dataSource.query('SELECT last_value FROM reads')).toEqual([{ last_value: '3' }]);
  });

  it('is not cancelled when the commit itself is slow', async () => {
    const process = await openProcess({ stock: Stock });
    await lockOnce(process.strategy, 'stock:1');
    await bench.dataSource.query(`
      CREATE FUNCTION linger() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(1); RETURN NULL; END';
      CREATE CONSTRAINT TRIGGER linger AFTER INSERT ON stock_order INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION linger()`);
    const { result, next } = await commitBefore(process, 'stock:1');
    const outcomes = [...result, await next];
    await bench.dataSource.query('DROP TRIGGER linger ON stock_order');
    expect(outcomes).toEqual(['fine', 1, 'fine']);
    expect(process.sent).toContainEqual(expect.stringContaining('pg_cancel_backend'));
  });

  describe.each(['plain', 'stock:1'])('leaves the user’s lock_timeout to the method of %s', (key) => {
    it.each(['free', 'held'])('if its lock is %s', async (state) => {
      const process = await openProcess({ stock: Stock });
      const { dataSource, strategy, sent } = process;
      await lockOnce(strategy, key, () => dataSource.query("SET lock_timeout = '7s'"));
      const holder =
        state === 'held'
          ? await bench.strategy({ resources: { stock: Stock } }).acquire(wish(key))
          : undefined;
      let seen: unknown;
      const work = async () => void (seen = await dataSource.query('SHOW lock_timeout'));
      const { next } = await commitBefore(process, key, { work });
      await holder?.release();
      expect([await next, seen]).toEqual(['fine', [{ lock_timeout: '7s' }]]);
      expect(await dataSource.query('SHOW lock_timeout')).toEqual(seen);
      expect(sent.filter((sql) => sql.startsWith('COMMIT;BEGIN'))).toHaveLength(1);
      // A held lock is no error, and RDS Proxy would pin for set_config.
      expect(sent.filter((sql) => /ROLLBACK|set_config/.test(sql))).toEqual([]);
    });
  });
});
