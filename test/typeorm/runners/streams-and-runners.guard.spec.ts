import { randomUUID } from 'node:crypto';
import type { Readable } from 'node:stream';
import { DataSource } from 'typeorm';
import { sharedRedis, type SharedServer } from '../../support/servers/shared-server';
import { describeWithTwin } from '../../support/typeorm/lock-bench';
import { CREATE_ENTRIES, startApplication, type Application } from '../../programs/applications';

let redis: SharedServer;
beforeAll(async () => (redis = await sharedRedis()));
afterAll(() => redis.stop());

describeWithTwin('MariaDB', 'TypeORM in a transactional call', (bench) => {
  let app: Application;
  let dataSource: DataSource;
  let book: string;

  beforeAll(async () => {
    for (const sql of CREATE_ENTRIES) await bench.dataSource.query(sql);
  });

  beforeEach(async () => {
    book = randomUUID();
    const servers = { database: bench.server.url, redis: redis.url };
    app = await startApplication({ strategy: 'redisLock', client: 'TypeORM' }, servers);
    dataSource = app.module.get(DataSource);
  });

  afterEach(() => app.close());

  const call = <T>(work: () => Promise<T> | T) => app.locks.run(book, work, { transaction: true });
  const insert = (id: number) => `INSERT INTO notes VALUES ('${book}', ${id})`;
  const stored = () => bench.dataSource.query<unknown[]>(`SELECT id FROM notes WHERE book = '${book}'`);
  const stream = (): Promise<Readable> =>
    dataSource
      .createQueryBuilder()
      .select('n.id')
      .from('notes', 'n')
      .where('n.book = :book', { book })
      .stream();

  it('stores the writes of calls that end while a stream is only just being read', async () => {
    const readers: Promise<unknown>[] = [];
    for (let id = 0; id < 30; id += 1) {
      await call(async () => {
        await app.query(insert(id));
        readers.push(
          stream()
            .then((rows) => rows.toArray())
            .catch(() => undefined),
        );
      });
    }
    await Promise.all(readers);
    expect(await stored()).toHaveLength(30);
  });

  it('fails the reader of a stream that the commit has closed, instead of giving it too few rows', async () => {
    const { end } = await call(async () => {
      await app.query(insert(1));
      const rows = await stream();
      return { end: new Promise((resolve) => rows.once('end', resolve).once('error', resolve)) };
    });
    expect(await end).toMatchObject({
      code: 'LOCK_NOT_OWNED',
      message: expect.stringContaining('stream') as string,
    });
    expect(await stored()).toHaveLength(1);
  });

  it('shows a stream on another connection what a locked call has written in the transaction around it', async () => {
    const seen = await app.transaction(async () => {
      await call(() => app.query(insert(1)));
      return app.locks.run(book, async () => (await stream()).toArray());
    });
    expect(seen).toHaveLength(1);
  });

  it('undoes a nested transaction with that of a query runner that has outlived the call', async () => {
    const { runner } = await call(() => ({ runner: dataSource.createQueryRunner() }));
    await runner.startTransaction();
    await runner.manager.transaction((manager) => manager.query(insert(1)));
    await runner.rollbackTransaction();
    await runner.release();
    expect(await stored()).toEqual([]);
  });
});
