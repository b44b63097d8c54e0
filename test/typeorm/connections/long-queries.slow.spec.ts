import type { Readable } from 'node:stream';
import QueryStream from 'pg-query-stream';
import type { DataSource } from 'typeorm';
import { TcpProxy } from '../../support/tcp-proxy';
import { eventually } from '../../support/eventually';
import { describeOnDatabases, outcome, lockRequest } from '../../support/typeorm/lock-bench';
import { contextOf } from '../../support/typeorm/lock-data-source';
import { LockDatabase } from '../../../libs/lock/src/data-layers/typeorm/session/lock-database';
import { WaitLimit } from '../../../libs/lock/src/data-layers/typeorm/internals/call-wait-limit';
import { notRun } from '../../support/not-run';

const TTL = 1_000;

/** A client of `pg` or `mysql2`. */
interface RawClient {
  query(sql: string, callback: (answer: unknown) => void): void;
}

describeOnDatabases('a query that takes long under typeormLock', (bench, isPostgres) => {
  const sleepFor = (seconds: number): string =>
    isPostgres ? `SELECT pg_sleep(${seconds})` : `SELECT SLEEP(${seconds})`;

  let proxy: TcpProxy;

  beforeEach(async () => {
    const { port } = new URL(bench.server.url);
    proxy = await TcpProxy.open({ host: '127.0.0.1', port: Number(port) });
  });

  afterEach(() => proxy.close());

  function openThroughProxy(): Promise<DataSource> {
    const url = new URL(bench.server.url);
    url.port = String(proxy.port);
    return bench.openDataSource({ poolSize: 3, more: { url: url.href } });
  }

  it('keeps the lock for three times its ttl', async () => {
    const dataSource = await openThroughProxy();
    const ttl = 3 * TTL;
    proxy.slowDown(50); // The transaction begins later than we think.
    const lease = await bench.strategy({}, dataSource).acquire(lockRequest('long', { ttl }));
    proxy.slowDown(undefined);
    let isRunning = true;
    let least = Infinity;
    const query = lease.transaction?.run(() => dataSource.query(sleepFor((3 * ttl) / 1_000)));
    const done = query?.finally(() => {
      isRunning = false;
    });
    const other = outcome(bench.strategy().acquire(lockRequest('long', { waitTime: 2 * ttl })));
    await eventually('the query is answered', () => {
      least = Math.min(least, lease.remaining);
      return !isRunning;
    });
    await done;
    expect(least).toBeGreaterThan(0);
    expect(await other).toBe('LOCK_BUSY');
    expect(lease.signal.aborted).toBe(false);
    await lease.transaction?.commit();
    await lease.release();
  });

  it('keeps the lock when it runs on the raw client of the driver', async () => {
    const dataSource = await bench.openDataSource();
    const ttl = 2 * TTL;
    const lease = await bench.strategy({}, dataSource).acquire(lockRequest('raw', { ttl }));
    await lease.transaction?.run(async () => {
      const client = (await dataSource.createQueryRunner().connect()) as RawClient;
      await new Promise((resolve) => client.query(sleepFor((3 * ttl) / 1_000), resolve));
    });
    expect(lease.signal.aborted).toBe(false);
    await lease.transaction?.commit();
    await lease.release();
  });

  it('lets the method extend the lock while it reads from the raw client of the driver', async () => {
    if (!isPostgres) notRun('Applies to PostgreSQL only.'); // Only `pg` keeps later queries waiting for the reader.
    const dataSource = await bench.openDataSource();
    const lease = await bench.strategy({}, dataSource).acquire(lockRequest('cursor', { ttl: TTL }));
    let rows = 0;
    await lease.transaction?.run(async () => {
      const client = (await dataSource.createQueryRunner().connect()) as {
        query(stream: Readable): Readable;
      };
      const stream = new QueryStream('SELECT generate_series(1, 1000)', [], { batchSize: 10 });
      for await (const row of client.query(stream)) {
        rows += row === undefined ? 0 : 1;
        if (rows % 500 === 1) await lease.extend(2 * TTL);
      }
    });
    expect(rows).toBe(1_000);
    expect(lease.signal.aborted).toBe(false);
    await lease.release();
  });

  it('ends the lock before the next grant when the server never received it', async () => {
    const dataSource = await openThroughProxy();
    const lease = await bench.strategy({}, dataSource).acquire(lockRequest('unheard', { ttl: TTL }));
    proxy.fallSilent();
    const query = lease.transaction?.run(() => outcome(dataSource.query('SELECT 1')));
    const next = await bench.strategy().acquire(lockRequest('unheard', { waitTime: 20 * TTL }));
    expect(lease.remaining).toBe(0);
    await eventually('the signal aborts', () => lease.signal.aborted);
    expect(lease.signal.reason).toMatchObject({ code: 'LOCK_LOST' });
    expect(await query).not.toBe('fine');
    proxy.speakAgain();
    await lease.release();
    await next.release();
  });

  it('rejects an extension behind it when the server receives nothing any more', async () => {
    const dataSource = await openThroughProxy();
    const lease = await bench.strategy({}, dataSource).acquire(lockRequest('unextended', { ttl: TTL }));
    await lease.transaction?.run(async () => {
      const client = (await dataSource.createQueryRunner().connect()) as RawClient;
      proxy.fallSilent();
      client.query('SELECT 1', () => undefined);
      expect(await outcome(lease.extend(TTL))).toBe('LOCK_LOST');
    });
    proxy.speakAgain();
    await lease.release();
  });

  it('does not make a commit wait for longer than the ttl when the server receives nothing any more', async () => {
    const dataSource = await openThroughProxy();
    const lease = await bench.strategy({}, dataSource).acquire(lockRequest('silent', { ttl: TTL }));
    proxy.fallSilent();
    await eventually('a renewal is under way', () => lease.remaining < TTL / 2);
    const committed = lease.transaction?.commit() ?? Promise.resolve();
    await expect(committed).rejects.toThrow(/longer than the ttl/);
    proxy.speakAgain();
    await lease.release();
  });

  it('does not keep the lock after its release', async () => {
    const dataSource = await bench.openDataSource();
    const blocker = bench.dataSource.createQueryRunner();
    await blocker.query("INSERT INTO stock (id, sku, quantity) VALUES (1, 'chair', 10)");
    await blocker.query('BEGIN');
    await blocker.query('UPDATE stock SET quantity = 9');
    const lease = await bench.strategy({}, dataSource).acquire(lockRequest('left'));
    let query: Promise<string> | undefined;
    await lease.transaction?.run(async () => {
      query = outcome(dataSource.query('UPDATE stock SET quantity = 8'));
      await Promise.resolve();
    });
    await outcome(lease.release());
    expect(await query).not.toBe('fine');
    const next = await bench.strategy().acquire(lockRequest('left', { waitTime: 2_000 }));
    await next.release();
    await blocker.query('ROLLBACK');
    await blocker.release();
  });

  it('is distinguished from an idle session and from a later transaction', async () => {
    const dataSource = await bench.openDataSource({ poolSize: 2 });
    const database = new LockDatabase(contextOf(dataSource));
    const { dialect } = database;
    const connection = await database.checkouts.forLibraryStatements(new WaitLimit(0, 5_000));
    const begin = dialect.beginFenced([], 0, 60_000);
    const { session } = dialect.grantOf(await connection.run(begin, 5_000), 0);
    const isAtWork = (age: number): Promise<boolean> => database.isRunningQuery(session, age, 10_000);
    expect(await isAtWork(0)).toBe(false);
    const query = connection.run(sleepFor(20), 30_000).catch(() => undefined);
    await eventually('it works', () => isAtWork(0));
    expect(await isAtWork(24 * 60 * 60 * 1_000)).toBe(false);
    connection.destroy('enough');
    await query;
    await database.close();
  });
});
