/** How often a query of Prisma's `$transaction([...])` is stored in a transactional call. */
import { TransactionHost } from '@nestjs-cls/transactional';
import { fails } from '../contract/transactions/application-bench';
import { startApplication, type Application } from '../programs/applications';
import { createStock, quantityOf } from '../support/orms/orm-application';
import type { PrismaClient } from '../support/prisma/generated/prisma/client';
import { anyPostgres, LockBench } from '../support/typeorm/lock-bench';

const bench = new LockBench();
const ignore = () => undefined;
const creditOn = (db: PrismaClient) =>
  db.stock.update({ where: { id: 1 }, data: { quantity: { increment: 1 } } });
type Credit = ReturnType<typeof creditOn>;
const failBatch = (db: PrismaClient, credit: Credit) =>
  db.$transaction([credit, db.stock.create({ data: { id: 1, quantity: 0 } })]).catch(ignore);

const STEPS = {
  await: (_db: PrismaClient, credit: Credit) => credit,
  catch: (_db: PrismaClient, credit: Credit) => void credit.catch(ignore),
  batch: (db: PrismaClient, credit: Credit) => db.$transaction([credit]),
  'failed batch': failBatch,
  'batch in a failed savepoint': (db: PrismaClient, credit: Credit) =>
    db.$transaction(() => db.$transaction([credit]).then(fails)).catch(ignore),
  'await in a failed savepoint': (db: PrismaClient, credit: Credit) =>
    db.$transaction(() => credit.then(fails)).catch(ignore),
  'await during a batch': (db: PrismaClient, credit: Credit) =>
    Promise.all([db.$transaction([credit]), credit]),
};

const PROGRAMS: readonly [credits: number, steps: (keyof typeof STEPS)[]][] = [
  [0, ['failed batch']],
  [1, ['failed batch', 'batch']],
  [1, ['failed batch', 'await', 'await', 'batch']],
  [1, ['failed batch', 'failed batch', 'batch', 'await']],
  [1, ['batch in a failed savepoint', 'batch']],
  [1, ['batch in a failed savepoint', 'await']],
  [1, ['await in a failed savepoint', 'batch']],
  [2, ['batch', 'batch', 'await']],
  [1, ['await', 'batch', 'await']],
  [1, ['catch', 'failed batch', 'batch']],
  [1, ['await during a batch']],
];

beforeAll(() => bench.open(anyPostgres));
beforeEach(() => createStock(bench));
afterAll(() => bench.close());

describe.each(['the injected client', 'an extended client', 'nestjs-cls'])('with %s', (name) => {
  let app: Application;

  beforeAll(async () => {
    const client = name === 'nestjs-cls' ? 'Prisma' : 'injected Prisma';
    app = await startApplication(
      { strategy: 'memoryLock', client },
      { database: bench.server.url, redis: '' },
    );
  });
  afterAll(() => app.close());

  const clientNow = (): PrismaClient => {
    if (name === 'nestjs-cls') return app.module.get(TransactionHost).tx as PrismaClient;
    const client = app.module.get<PrismaClient>('CLIENT');
    if (name === 'the injected client') return client;
    return client.$extends({
      query: { $allModels: { $allOperations: ({ args, query }) => query(args) } },
    }) as never;
  };
  const call = (work: (db: PrismaClient) => Promise<unknown>) =>
    app.locks.run('stock', () => work(clientNow()), { transaction: true });

  it.each(PROGRAMS)('stores %i credits after %j', async (credits, steps) => {
    await call(async (db) => {
      const credit = creditOn(db);
      for (const step of steps) await STEPS[step](db, credit);
    });
    expect(await quantityOf(bench)).toBe(credits);
  });

  it('stores the same queries when the whole call is retried', async () => {
    let credit: Credit | undefined;
    const save = (db: PrismaClient) => db.$transaction([(credit ??= creditOn(db))]);
    await call((db) => save(db).then(fails)).catch(ignore);
    await call(save);
    expect(await quantityOf(bench)).toBe(1);
  });

  it('commits after the bad query of a failed batch is awaited', async () => {
    await call(async (db) => {
      const queries = [creditOn(db), db.stock.create({ data: { id: 1, quantity: 0 } })];
      await db.$transaction(queries).catch(() => Promise.allSettled(queries));
    });
    expect(await quantityOf(bench)).toBe(1);
  });

  it('undoes a repeated query with its call', async () => {
    const failing = call(async (db) => {
      const credit = creditOn(db);
      await failBatch(db, credit);
      await credit.then(fails);
    });
    await expect(failing).rejects.toThrow(/^no$/);
    expect(await quantityOf(bench)).toBe(0);
  });

  it('stores a batch whose array is emptied at once', async () => {
    await call((db) => {
      const chunk = [creditOn(db), creditOn(db)];
      const sent = db.$transaction(chunk);
      chunk.length = 0;
      return sent;
    });
    expect(await quantityOf(bench)).toBe(2);
  });
});
