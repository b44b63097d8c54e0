import { knex } from 'knex';
import { createLocks, memoryLock, outsideLocks } from 'nestjs-distributed-lock';
import { typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { rowsOf } from '../../libs/lock/src/sql/response-rows';
import { eventually } from '../support/eventually';
import { INJECTED, injectedOn } from '../support/orms/injected-clients';
import { createStock, startWithOrm } from '../support/orms/orm-application';
import { sharedPostgres } from '../support/servers/shared-server';
import { anyPostgres, LockBench } from '../support/typeorm/lock-bench';
import { loaderOf } from './page';

const load = loaderOf('docs/edge-cases/nested-calls.md');

it('sends a lazy query only as the edge cases show, and logs its error', async () => {
  const { inBackground } = load('./in-background') as {
    inBackground: (query: unknown, log: (error: unknown) => void) => void;
  };
  const server = await sharedPostgres();
  const db = knex({ client: 'pg', connection: server.url, pool: { min: 0, max: 1 } });
  const errors: unknown[] = [];
  try {
    await using locks = await createLocks({ strategy: memoryLock() });
    await db.raw('CREATE TABLE audit (id int)');
    await locks.run('order:1', () => {
      void outsideLocks(() => db('audit').insert({ id: 1 }));
      for (const table of ['audit', 'missing'])
        inBackground(db(table).insert({ id: 2 }), (error) => errors.push(error));
    });
    await eventually('the last query has failed', () => errors.length > 0);
    expect(await db('audit')).toEqual([{ id: 2 }]);
  } finally {
    await db.destroy();
    await server.stop();
  }
});

describe("an injected client inside the method's own transaction, as the edge cases say,", () => {
  const bench = new LockBench();
  beforeAll(() => bench.open(anyPostgres));
  beforeEach(() => createStock(bench));
  afterAll(() => bench.close());

  const typeorm = () => ({
    provider: { provide: DataSource, useValue: bench.dataSource },
    transactions: typeormTransactions,
    query: (sql: string, manager: unknown = bench.dataSource) => (manager as DataSource).query(sql),
    transaction: <T>(work: (manager: unknown) => Promise<T>) => bench.dataSource.transaction(work),
    close: () => Promise.resolve(),
  });

  it.each(['TypeORM', ...injectedOn(true)] as const)(
    'sees its write, except in outsideLocks(): %s',
    async (name) => {
      const orm = name === 'TypeORM' ? typeorm() : INJECTED[name](bench.server.url);
      const app = await startWithOrm({ transactions: orm.transactions() }, { providers: [orm.provider] });
      const read = async () => rowsOf(await orm.query('SELECT quantity FROM "Stock"'))[0]?.['quantity'];
      const book = () =>
        orm.transaction(async (tx) => {
          await orm.query('UPDATE "Stock" SET quantity = quantity + 1', tx);
          return [await read(), await outsideLocks(read)];
        });
      try {
        expect(await book()).toEqual([0, 0]);
        const twice = async () => [await book(), await book()];
        expect(await app.locks.run('stock:1', twice, { transaction: true })).toEqual([
          [2, 1],
          [3, 1],
        ]);
      } finally {
        await app.module.close().then(() => orm.close());
      }
    },
  );
});
