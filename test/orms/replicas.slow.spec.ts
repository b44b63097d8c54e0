/** A second database stands for a replica that lags: its quantity is 7, and that of the primary is 0. */
import { MikroORM } from '@mikro-orm/core';
import { drizzle, type NodePgDatabase } from 'drizzle-orm/node-postgres';
import { integer, pgTable, withReplicas } from 'drizzle-orm/pg-core';
import { outsideLocks, type LockTransactionsFactory } from 'nestjs-distributed-lock';
import { drizzleTransactions } from 'nestjs-distributed-lock/drizzle';
import { mikroOrmTransactions } from 'nestjs-distributed-lock/mikro-orm';
import { prismaTransactions } from 'nestjs-distributed-lock/prisma';
import { sequelizeTransactions } from 'nestjs-distributed-lock/sequelize';
import { QueryTypes } from 'sequelize';
import { DATA_LAYERS } from '../support/cls/data-layers';
import { createStock, startWithOrm } from '../support/orms/orm-application';
import { mikroOrmOptions, openSequelize, StockSchema } from '../support/orms/orms';
import type { PrismaClient } from '../support/prisma/generated/prisma/client';
import { sharedPostgres } from '../support/servers/shared-server';
import { LockBench } from '../support/typeorm/lock-bench';

const [primary, replica] = [new LockBench(), new LockBench()];
beforeAll(async () => {
  for (const bench of [primary, replica]) await bench.open(sharedPostgres);
  await createStock(replica, 7);
});
beforeEach(() => createStock(primary));
afterAll(() => Promise.all([primary.close(), replica.close()]));

interface Replicated {
  provide: unknown;
  useValue: unknown;
  transactions: LockTransactionsFactory;
  read(): PromiseLike<{ quantity: number }[]>;
  close(): Promise<unknown>;
}

const ORMS: Record<string, () => Replicated | Promise<Replicated>> = {
  Prisma() {
    const [first, second] = [primary, replica].map(
      ({ server }) => DATA_LAYERS.Prisma(server.url).client as PrismaClient,
    );
    // What `@prisma/extension-read-replicas` does, and a later extension, which must still run.
    const client = first
      .$extends({
        client: { $primary: () => first, $replica: () => second },
        query: {
          $allOperations: ({ args, query, operation, ...call }) =>
            (call as { __internalParams?: { transaction?: object } }).__internalParams?.transaction ||
            operation !== 'findMany'
              ? query(args)
              : second.stock.findMany(args as never),
        },
      })
      .$extends({ query: { stock: { findMany: ({ query }) => query({ where: { id: 1 } }) } } });
    return {
      provide: 'DB',
      useValue: client,
      transactions: prismaTransactions('DB'),
      read: () => client.stock.findMany(),
      close: () => Promise.all([first.$disconnect(), second.$disconnect()]),
    };
  },
  Drizzle() {
    const [first, second] = [drizzle(primary.server.url), drizzle(replica.server.url)];
    const client: NodePgDatabase = withReplicas(first, [second]);
    return {
      provide: 'DB',
      useValue: client,
      transactions: drizzleTransactions('DB'),
      read: () => client.select().from(pgTable('Stock', { quantity: integer().notNull() })),
      close: () => Promise.all([first.$client.end(), second.$client.end()]),
    };
  },
  Sequelize() {
    const [write, read] = [primary, replica].map(({ server }) => {
      const { hostname: host, port, username, password, pathname } = new URL(server.url);
      return { host, port, username, password, database: pathname.slice(1) };
    });
    const sequelize = openSequelize(primary.server.url, { replication: { write, read: [read] } });
    return {
      provide: 'DB',
      useValue: sequelize,
      transactions: sequelizeTransactions(),
      read: () => sequelize.query('SELECT * FROM "Stock"', { type: QueryTypes.SELECT }),
      close: () => sequelize.close(),
    };
  },
  async MikroORM() {
    const { url } = replica.server;
    const replicas = [
      { clientUrl: url, dbName: new URL(url).pathname.slice(1), port: Number(new URL(url).port) },
    ];
    const orm = await MikroORM.init(mikroOrmOptions(primary.server.url, { replicas }));
    return {
      provide: MikroORM,
      useValue: orm,
      transactions: mikroOrmTransactions(),
      read: () => orm.em.fork().find(StockSchema, {}),
      close: () => orm.close(),
    };
  },
};

describe.each(Object.keys(ORMS))('%s with a replica', (name) => {
  it.each(['without', 'with'])(
    'reads from the primary only inside a lock, %s its data layer',
    async (layer) => {
      const { transactions, read, close, ...provider } = await ORMS[name]();
      const options = layer === 'with' ? { transactions } : {};
      const { locks, module } = await startWithOrm(options, { providers: [provider as never] });
      const quantity = async () => (await read()).map((row) => row.quantity);
      const inside = async () => [
        await quantity(),
        await outsideLocks(read).then((rows) => rows.map((row) => row.quantity)),
      ];
      const seen = [await quantity(), ...(await locks.run('stock', inside, { transaction: false }))];
      await module.close().then(close);
      expect(seen).toEqual([[7], [0], [7]]);
    },
  );
});
