import { eventually } from '../../support/eventually';
import { type PgbouncerServer, startPgbouncer } from '../../support/servers/pgbouncer-server';
import { anyPostgres, LockBench, outcome, lockRequest } from '../../support/typeorm/lock-bench';
import { openDataSource } from '../../support/typeorm/lock-data-source';
import { repeatCancellations } from '../../support/typeorm/repeat-cancellations';
import { Stock } from '../../support/typeorm/stock.entity';
import type { DataSource } from 'typeorm';

const bench = new LockBench();
beforeAll(async () => {
  await bench.open(anyPostgres);
  await bench.dataSource.manager.insert(Stock, { id: 1, sku: 'chair', quantity: 0 });
});
afterAll(() => bench.close());

describe('typeormLock behind PgBouncer', () => {
  let bouncer: PgbouncerServer;
  let behind: DataSource;
  beforeAll(async () => {
    bouncer = await startPgbouncer(bench.server.url);
    behind = await openDataSource(bouncer.url);
  });
  repeatCancellations();
  afterEach(() => bench.clear());
  afterAll(async () => {
    await behind?.destroy();
    await bouncer?.stop();
  });

  const waiting = async (): Promise<number> =>
    (
      await bench.dataSource.query<unknown[]>(
        "SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND NOT granted",
      )
    ).length;

  it('leaves no wait in the server after an abort', async () => {
    const holder = await bench.strategy().acquire(lockRequest('report'));
    const abort = new AbortController();
    const call = outcome(
      bench.strategy({}, behind).acquire(lockRequest('report', { waitTime: Infinity, signal: abort.signal })),
    );
    await eventually('it waits', async () => (await waiting()) === 1);
    abort.abort(new Error('enough'));
    expect(await call).toBe('enough');
    await eventually('its wait has ended', async () => (await waiting()) === 0);
    await holder.release();
  });

  it('loses no update of two servers', async () => {
    const servers = [1, 2].map(() => bench.strategy({ resources: { stock: Stock } }, behind));
    const add = async (index: number): Promise<void> => {
      const lease = await servers[index % 2]?.acquire(lockRequest('stock:1', { waitTime: 60_000 }));
      await lease?.transaction?.run(async () => {
        const { quantity } = await behind.manager.findOneByOrFail(Stock, { id: 1 });
        await behind.manager.update(Stock, 1, { quantity: quantity + 1 });
      });
      await lease?.transaction?.commit();
      await lease?.release();
    };
    await Promise.all(Array.from({ length: 60 }, (_, index) => add(index)));
    expect(await behind.manager.findOneBy(Stock, { id: 1 })).toMatchObject({ quantity: 60 });
  });
});

it('sends no setting that would pin RDS Proxy, to lock, fence and renew', async () => {
  const sent: string[] = [];
  const logger = { logQuery: (sql: string) => sent.push(sql), logQueryError() {}, log() {} };
  const dataSource = await bench.openDataSource({ more: { logger } });
  const lease = await bench
    .strategy({ resources: { stock: Stock } }, dataSource)
    .acquire(lockRequest('stock:1', { ttl: 3_000 }));
  await eventually('the lease is renewed', () => sent.includes('SELECT 1'));
  await lease.release();
  const request = { fences: [{ key: 'a', token: 1 }], signal: new AbortController().signal };
  const limits: unknown = await bench
    .transactions({ ttl: 7_000 }, dataSource)
    .run(request, () => dataSource.query(`SELECT ${bench.timeouts} AS limits`));
  expect(limits).toEqual([{ limits: '0 7s' }]);
  expect(sent).toContain('SELECT 1');
  expect(sent.filter((sql) => /set_config|(^|;)\s*SET /.test(sql))).toEqual([]);
});
