import { once } from 'node:events';
import { type AddressInfo, connect, createServer, type Server } from 'node:net';
import { type DataSource, EntitySchema } from 'typeorm';
import { startPostgres } from '../../support/servers/postgres-server';
import { LockBench, outcome, lockRequest } from '../../support/typeorm/lock-bench';
import { prepareDatabase } from '../../support/typeorm/lock-data-source';

const Place = new EntitySchema<{ readonly name: string }>({
  name: 'place',
  columns: { name: { type: 'text', primary: true } },
});

/** Passes on what the server says, in Czech: `CHYBA` is an `ERROR`, and as long. */
function translator(port: number): Server {
  return createServer((client) => {
    const server = connect(port, '127.0.0.1');
    client.pipe(server);
    server.on('data', (answer) => {
      client.write(answer.toString('latin1').replaceAll('SERROR\0', 'SCHYBA\0'), 'latin1');
    });
    for (const [one, other] of [[client, server] as const, [server, client] as const]) {
      one.on('error', () => undefined).on('close', () => other.destroy());
    }
  });
}

describe('typeormLock on PostgreSQL', () => {
  let bench: LockBench;
  let czech: Server;
  let dataSource: DataSource;

  beforeAll(async () => {
    bench = await LockBench.open(startPostgres);
    const url = new URL(bench.server.url);
    czech = translator(Number(url.port)).listen(0, '127.0.0.1');
    await once(czech, 'listening');
    url.port = String((czech.address() as AddressInfo).port);
    dataSource = await bench.openDataSource({ more: { url: url.href } });
  });

  afterAll(async () => {
    await bench.close();
    czech.close();
  });

  it('grants locks in new sessions after another session failed to lift the sequence', async () => {
    const readOnly = { extra: { options: '-c default_transaction_read_only=on' } };
    const broken = await bench.openDataSource({ more: readOnly });
    expect(await outcome(bench.strategy({}, broken).acquire(lockRequest('read-only')))).toBe(
      'LOCK_UNAVAILABLE',
    );
    const strategy = bench.strategy({}, await bench.openDataSource());
    const lease = await strategy.acquire(lockRequest('new-session', { waitTime: 1_000 }));
    await lease.release();
  });

  it('tells a failed query from a busy nested lock when the server translates its messages', async () => {
    const other = await bench.strategy().acquire(lockRequest('busy'));
    const strategy = bench.strategy({}, dataSource);
    const lease = await strategy.acquire(lockRequest('translated'));
    await lease.transaction?.run(async () => {
      expect(await outcome(strategy.acquire(lockRequest('busy', { waitTime: 500 })))).toBe('LOCK_BUSY');
      expect(lease.isLost).toBe(false);
      expect(await outcome(dataSource.query('SELECT 1 / 0'))).toBe('22012');
    });
    expect(lease.isLost).toBe(true);
    await lease.release();
    await other.release();
  });

  it('commits, though the next call’s key has a character that the database can’t store', async () => {
    await bench.dataSource.query(
      "CREATE DATABASE latin ENCODING 'LATIN1' LC_COLLATE 'C' LC_CTYPE 'C' TEMPLATE template0",
    );
    const url = new URL(bench.server.url);
    url.pathname = '/latin';
    const latin = await bench.openDataSource({ more: { url: url.href, entities: [Place] } });
    await prepareDatabase(latin);
    const strategy = bench.strategy({ maxConnections: 1, resources: { place: Place } }, latin);
    for (const key of ['place:%00', 'place:서울']) {
      const lease = await strategy.acquire(lockRequest('holder'));
      await lease.transaction?.run(() => latin.getRepository(Place).insert({ name: `before ${key.length}` }));
      const next = outcome(strategy.acquire(lockRequest(key)));
      await new Promise((resolve) => setImmediate(resolve));
      expect(await outcome(lease.transaction?.commit() ?? Promise.resolve())).toBe('fine');
      await lease.release();
      expect(await next).toBe('LOCK_TARGET_NOT_FOUND');
    }
    expect(await latin.getRepository(Place).count()).toBe(2);
  });

  it('rejects when the commit is refused behind a query that has timed out', async () => {
    const source = await bench.openDataSource({ more: { extra: { query_timeout: 2_000 } } });
    await source.query('CREATE TABLE late (id int REFERENCES stock (id) DEFERRABLE INITIALLY DEFERRED)');
    const lease = await bench.strategy({}, source).acquire(lockRequest('refused'));
    await lease.transaction?.run(async () => {
      await source.query('INSERT INTO late VALUES (404)');
      expect(await outcome(source.query('SELECT pg_sleep(5)'))).toBe('Query read timeout');
    });
    expect(await outcome(lease.transaction?.commit() ?? Promise.resolve())).toBe('23503');
    await lease.release();
  });
});
