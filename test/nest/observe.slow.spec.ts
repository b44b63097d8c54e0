/** Each data layer with `@nestjs/observe`. The application has two clients, and each has an alias, so four proxies stand for them. */
import { MikroORM } from '@mikro-orm/core';
import type { EntityManager } from '@mikro-orm/postgresql';
import { Module, type InjectionToken, type ModuleMetadata } from '@nestjs/common';
import { getDataSourceToken } from '@nestjs/typeorm';
import { ClsPluginTransactional, getTransactionHostToken, TransactionHost } from '@nestjs-cls/transactional';
import type { NodePgDatabase } from 'drizzle-orm/node-postgres';
import { ClsModule } from 'nestjs-cls';
import { LockModule, type LockTransactionsFactory } from 'nestjs-distributed-lock';
import { clsTransactions } from 'nestjs-distributed-lock/cls';
import { drizzleTransactions } from 'nestjs-distributed-lock/drizzle';
import { mikroOrmTransactions } from 'nestjs-distributed-lock/mikro-orm';
import { prismaTransactions } from 'nestjs-distributed-lock/prisma';
import { sequelizeTransactions } from 'nestjs-distributed-lock/sequelize';
import { typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { Sequelize } from 'sequelize';
import { DataSource } from 'typeorm';
import { FencedMemory } from '../../libs/lock/src/testing/layer-contract/layer-bench';
import { RAW_QUERIES } from '../programs/applications';
import { DATA_LAYERS, type DataLayer } from '../support/cls/data-layers';
import { createStock, quantityOf } from '../support/orms/orm-application';
import { mikroOrmOptions, openSequelize } from '../support/orms/orms';
import type { PrismaClient } from '../support/prisma/generated/prisma/client';
import { describeOnDatabases } from '../support/typeorm/lock-bench';
import { openDataSource } from '../support/typeorm/lock-data-source';
import { closeObserved, decline, startObserved } from './observed-application';

type Opened = Pick<DataLayer, 'client' | 'close'> & Partial<DataLayer>;

interface Layer {
  /** Of the default client, and of the one named "second". */
  readonly tokens: readonly InjectionToken[];
  readonly transactions: () => LockTransactionsFactory;
  readonly open: (url: string) => Opened | Promise<Opened>;
  readonly query: (client: never, sql: string) => PromiseLike<unknown>;
  readonly transaction: (client: never, work: () => Promise<unknown>) => Promise<unknown>;
}

const closing = (client: { close(): Promise<void> }): Opened => ({ client, close: () => client.close() });
const dataSources = { second: 'SECOND' };
const LONG_TIMEOUT = { maxWait: 60_000, timeout: 60_000 };

const hosted = (name: keyof typeof DATA_LAYERS): Layer => ({
  tokens: [TransactionHost, getTransactionHostToken('second')],
  transactions: clsTransactions,
  open: DATA_LAYERS[name],
  query: (host: TransactionHost, sql) => RAW_QUERIES[name](host.tx, sql),
  transaction: (host: TransactionHost, work) => host.withTransaction(LONG_TIMEOUT as never, work),
});

const LAYERS: Record<string, Layer> = {
  TypeORM: {
    tokens: [DataSource, getDataSourceToken('second')],
    transactions: typeormTransactions,
    open: (url) => openDataSource(url).then((client) => ({ client, close: () => client.destroy() })),
    query: (source: DataSource, sql) => source.query(sql),
    transaction: (source: DataSource, work) => source.transaction(work),
  },
  MikroORM: {
    tokens: [MikroORM, 'second_MikroORM'],
    transactions: mikroOrmTransactions,
    open: (url) => MikroORM.init(mikroOrmOptions(url, { contextName: crypto.randomUUID() })).then(closing),
    query: ({ em }: MikroORM, sql) => (em as EntityManager).execute(sql),
    transaction: ({ em }: MikroORM, work) => em.transactional(work),
  },
  Sequelize: {
    tokens: [Sequelize, 'secondConnection'],
    transactions: sequelizeTransactions,
    open: (url) => closing(openSequelize(url)),
    query: (sequelize: Sequelize, sql) => sequelize.query(sql),
    transaction: (sequelize: Sequelize, work) => sequelize.transaction(work),
  },
  Prisma: {
    tokens: ['FIRST', 'SECOND'],
    transactions: () => prismaTransactions('FIRST', { dataSources }),
    open: DATA_LAYERS.Prisma,
    query: RAW_QUERIES.Prisma,
    transaction: (prisma: PrismaClient, work) => prisma.$transaction(work, LONG_TIMEOUT),
  },
  Drizzle: {
    tokens: ['FIRST', 'SECOND'],
    transactions: () => drizzleTransactions('FIRST', { dataSources }),
    open: DATA_LAYERS.Drizzle,
    query: RAW_QUERIES.Drizzle,
    transaction: (db: NodePgDatabase, work) => db.transaction(work),
  },
  ...Object.fromEntries(
    (['Prisma', 'Drizzle', 'Knex', 'Kysely'] as const).map((name) => [
      `${name} with nestjs-cls`,
      hosted(name),
    ]),
  ),
};

function moduleOf(provide: InjectionToken, useValue: unknown) {
  const manager =
    useValue instanceof MikroORM ? [{ provide: 'MANAGER', useValue: useValue.em as object }] : [];
  @Module({ providers: [{ provide, useValue }, ...manager], exports: [provide] })
  class ClientModule {}
  return ClientModule;
}

function importsOf({ tokens }: Layer, clients: readonly Opened[]): NonNullable<ModuleMetadata['imports']> {
  // Two modules provide the first client, which is still only one client.
  if (tokens[0] !== TransactionHost)
    return [0, 0, 1].map((index) => moduleOf(tokens[index], clients[index].client));
  const plugins = clients.map(
    ({ client, adapter }, index) =>
      new ClsPluginTransactional({
        connectionName: [undefined, 'second'][index],
        imports: [moduleOf('CLIENT', client)],
        adapter: adapter as DataLayer['adapter'],
      }),
  );
  return [ClsModule.forRoot({ plugins })];
}

describeOnDatabases('with @nestjs/observe', (bench) => {
  describe.each(Object.entries(LAYERS))('%s', (_name, layer) => {
    const strategy = new FencedMemory();
    const aliases = [class Alias {}, 'ALIAS'];
    let clients: Opened[] = [];
    let shop: Awaited<ReturnType<typeof startObserved>>;

    beforeAll(async () => {
      clients = [await layer.open(bench.server.url), await layer.open(bench.server.url)];
      const locks = LockModule.forRoot({ strategy: () => strategy, transactions: layer.transactions() });
      shop = await startObserved({
        imports: [...importsOf(layer, clients), locks],
        providers: aliases.map((provide, index) => ({ provide, useExisting: layer.tokens[index] })),
      });
      expect(shop.warnings).toEqual([]);
    });
    beforeEach(() => createStock(bench));
    afterAll(() => closeObserved().then(() => Promise.all(clients.map((each) => each.close()))));

    const add = async (token: InjectionToken) =>
      await layer.query(
        shop.app.get<unknown, never>(token),
        `UPDATE ${bench.dataSource.driver.escape('Stock')} SET quantity = quantity + 1`,
      );

    describe.each([0, 1])('as client %i', (index) => {
      const options = { transaction: index === 0 || 'second', waitTime: 60_000 };
      const locked = (work: () => Promise<unknown>) => shop.locks.run('stock:1', work, options);
      const addTwice = () => add(layer.tokens[index]).then(() => add(aliases[index]));

      it('commits a call, and rolls a failed one back, in a request and outside', async () => {
        const work = async () => {
          await locked(addTwice);
          await expect(locked(() => addTwice().then(decline))).rejects.toThrow('declined');
        };
        await work();
        await shop.inRequest(work);
        expect(await quantityOf(bench)).toBe(4);
      });

      it('refuses a call whose token is behind the fence', async () => {
        await locked(addTwice);
        await bench.dataSource.query('UPDATE distributed_lock SET token = token * 2 + 1000');
        await expect(shop.inRequest(() => locked(addTwice))).rejects.toMatchObject({
          name: 'StaleLockError',
        });
        expect(await quantityOf(bench)).toBe(2);
      });

      it('keeps the lock until the transaction around the call ends', async () => {
        const work = async () => {
          await locked(addTwice);
          expect(strategy.memory.isHeld('stock:1')).toBe(true);
          await decline();
        };
        const client = shop.app.get<unknown, never>(aliases[index]);
        await expect(shop.inRequest(() => layer.transaction(client, work))).rejects.toThrow('declined');
        expect(await quantityOf(bench)).toBe(0);
      });

      it('leaves the other client outside its transaction', async () => {
        await expect(
          shop.inRequest(() => locked(() => add(aliases[1 - index]).then(decline))),
        ).rejects.toThrow('declined');
        expect(await quantityOf(bench)).toBe(1);
      });
    });
  });
});
