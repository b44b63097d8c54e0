/** Each client behind one interface, alone, with its data layer, or under nestjs-cls. */
import { MikroORM, RequestContext } from '@mikro-orm/core';
import type { EntityManager as MikroManager } from '@mikro-orm/postgresql';
import { Module, type ModuleMetadata } from '@nestjs/common';
import type { TestingModule } from '@nestjs/testing';
import {
  ClsPluginTransactional,
  Propagation,
  TransactionHost,
  type TransactionalAdapter,
} from '@nestjs-cls/transactional';
import { int, mysqlTable } from 'drizzle-orm/mysql-core';
import type { NodePgDatabase } from 'drizzle-orm/node-postgres';
import { integer, pgTable } from 'drizzle-orm/pg-core';
import type { Knex } from 'knex';
import type { Kysely } from 'kysely';
import { ClsModule } from 'nestjs-cls';
import type { LockTransactionsFactory } from 'nestjs-distributed-lock';
import { clsTransactions } from 'nestjs-distributed-lock/cls';
import { drizzleTransactions } from 'nestjs-distributed-lock/drizzle';
import { mikroOrmTransactions } from 'nestjs-distributed-lock/mikro-orm';
import { prismaTransactions } from 'nestjs-distributed-lock/prisma';
import { sequelizeTransactions } from 'nestjs-distributed-lock/sequelize';
import { typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataTypes, Sequelize, type Transaction } from 'sequelize';
import { DataSource, type EntityManager } from 'typeorm';
import { DATA_LAYERS, VARIANTS, type DataLayer } from '../../support/cls/data-layers';
import { OWN } from '../../support/cls/own-transactions';
import { mikroOrmOptions, openSequelize, StockSchema } from '../../support/orms/orms';
import type { PrismaClient } from '../../support/prisma/generated/prisma/client';
import { openPrisma8 } from '../../support/prisma/prisma-8';
import { openDataSource } from '../../support/typeorm/lock-data-source';
import { rowsOf, type Rows } from '../applications';
import { Counter } from '../entities';

type Work = (handle: unknown) => Promise<void>;
type Row = { id: number; quantity: number };

/** Sends a statement in the transaction that begins. */
export type StartHook = (send: (sql: string) => PromiseLike<unknown>) => Promise<unknown>;

export interface ManualTransaction {
  readonly handle: unknown;
  end(how: 'commit' | 'rollback'): PromiseLike<unknown>;
}

/** A `handle` is what a transaction passes to its work. Without one, a query uses the injected client. */
export interface Client extends Pick<ModuleMetadata, 'imports' | 'providers'> {
  readonly transactions?: LockTransactionsFactory;
  query(sql: string, handle?: unknown): Promise<Rows>;
  /** With the client's own methods instead of SQL, into the table `Stock`. */
  insert(row: Row, handle?: unknown): PromiseLike<unknown>;
  /** With a handle, it is a savepoint. */
  transaction(work: Work, handle?: unknown): PromiseLike<unknown>;
  begin?(): Promise<ManualTransaction>;
  /** A connection of its own, without a transaction. */
  connect?(): { readonly handle: unknown; release(): Promise<void> };
  /** Runs work in the context that a request has. */
  request?<T>(work: () => Promise<T>): Promise<T>;
  started?(module: TestingModule): void;
  close(): Promise<unknown>;
}

/** A client that nestjs-cls has an adapter for. */
interface HostedClient extends Client {
  readonly layer: DataLayer;
}

const LEVEL = 'read committed';

export const CLIENTS = {
  async TypeORM(url: string, hook?: StartHook): Promise<Client> {
    const source = await openDataSource(url, { more: { entities: [Counter] } });
    if (hook !== undefined)
      source.subscribers.push({ afterTransactionStart: ({ manager }) => hook((sql) => manager.query(sql)) });
    const on = (handle: unknown = source.manager) => handle as EntityManager;
    return {
      providers: [{ provide: DataSource, useValue: source }],
      transactions: typeormTransactions(),
      query: (sql, handle) => on(handle).query(sql),
      insert: (row, handle) => on(handle).insert(Counter, row),
      transaction: (work, handle) => on(handle).transaction('READ COMMITTED', work),
      async begin() {
        const runner = source.createQueryRunner();
        await runner.connect().then(() => runner.startTransaction('READ COMMITTED'));
        return {
          handle: runner.manager,
          async end(how) {
            if (how === 'commit' || runner.isTransactionActive) await runner[`${how}Transaction`]();
            await runner.release();
          },
        };
      },
      connect() {
        const runner = source.createQueryRunner();
        return { handle: runner.manager, release: () => runner.release() };
      },
      close: () => source.destroy(),
    };
  },

  Prisma(url: string, hook?: StartHook): HostedClient {
    const layer = DATA_LAYERS.Prisma(url);
    const onBegin = hook && ((tx: unknown) => hook((sql) => OWN.Prisma.raw(tx as never, sql)));
    return {
      ...partsOf('Prisma', layer),
      transactions: prismaTransactions('CLIENT', { onBegin }),
      insert: (data, handle = layer.client) => (handle as PrismaClient).stock.create({ data }),
    };
  },

  'Prisma 8'(url: string, hook?: StartHook): Client {
    const orm = openPrisma8(url);
    const onBegin = hook && ((tx: unknown) => hook((sql) => orm.query(sql, tx)));
    return {
      ...orm,
      providers: [{ provide: 'CLIENT', useValue: orm.client }],
      transactions: prismaTransactions('CLIENT', { onBegin }),
    };
  },

  Drizzle: (url: string, hook?: StartHook) => drizzleOf(DATA_LAYERS.Drizzle(url), url, hook),

  'Drizzle on postgres.js': (url: string, hook?: StartHook) =>
    drizzleOf(VARIANTS['Drizzle on postgres.js'](url), url, hook),

  Knex(url: string): HostedClient {
    const layer = DATA_LAYERS.Knex(url);
    return {
      ...partsOf('Knex', layer),
      insert: (row, handle = layer.client) => (handle as Knex)('Stock').insert(row),
      async begin() {
        const tx = await (layer.client as Knex).transaction({ isolationLevel: LEVEL });
        // Knex reports a failed COMMIT only there.
        return { handle: tx, end: (how) => tx[how]().then(() => how === 'commit' && tx.executionPromise) };
      },
    };
  },

  Kysely(url: string): HostedClient {
    const layer = VARIANTS['Kysely by hand'](url);
    const on = (handle = layer.client) => handle as Kysely<{ Stock: Row }>;
    return {
      ...partsOf('Kysely', layer),
      insert: (row, handle) => on(handle).insertInto('Stock').values(row).execute(),
      async begin() {
        const tx = await on().startTransaction().setIsolationLevel(LEVEL).execute();
        return { handle: tx, end: (how) => tx[how]().execute() };
      },
    };
  },

  Sequelize(url: string): Client {
    const sequelize = openSequelize(url);
    const options = { tableName: 'Stock', timestamps: false };
    const Stock = sequelize.define('Stock', { quantity: DataTypes.INTEGER }, options);
    const within = (handle: unknown) => ({ transaction: handle as Transaction | undefined });
    const level = { isolationLevel: LEVEL.toUpperCase() as never };
    return {
      providers: [{ provide: Sequelize, useValue: sequelize }],
      transactions: sequelizeTransactions(),
      // With version 3 of its driver, the dialect mariadb fails on the rows of a raw query.
      query: (sql, handle) =>
        sequelize.query(sql, {
          ...within(handle),
          ...(sql.startsWith('SELECT') && { type: 'SELECT' }),
        }) as Promise<never>,
      insert: (row, handle) => Stock.create(row, within(handle)),
      transaction: (work, handle) => sequelize.transaction({ ...within(handle), ...level }, work),
      begin: () =>
        sequelize.transaction({ ...level }).then((tx) => ({ handle: tx, end: (how) => tx[how]() })),
      close: () => sequelize.close(),
    };
  },

  async MikroORM(url: string): Promise<Client> {
    const orm = await MikroORM.init(mikroOrmOptions(url));
    const on = (handle: unknown = orm.em) => handle as MikroManager;
    // MikroORM writes into its options.
    const level = () => ({ isolationLevel: LEVEL as never });
    return {
      providers: [{ provide: MikroORM, useValue: orm }],
      transactions: mikroOrmTransactions(),
      query: (sql, handle) => on(handle).execute(sql),
      insert: (row, handle) => on(handle).insert(StockSchema, row),
      transaction: (work, handle) => on(handle).transactional(work, level()),
      async begin() {
        const fork = on().fork();
        await fork.begin(level());
        return { handle: fork, end: (how) => fork[how]() };
      },
      request: (work) => RequestContext.create(orm.em, work),
      close: () => orm.close(),
    };
  },
};

function partsOf(name: keyof typeof OWN, layer: DataLayer): Omit<HostedClient, 'insert'> {
  return {
    layer,
    providers: [{ provide: 'CLIENT', useValue: layer.client }],
    query: async (sql, handle = layer.client) => rowsOf(await OWN[name].raw(handle as never, sql)),
    transaction: (work, handle) =>
      OWN[name].transaction((handle ?? layer.client) as never, work, handle ? undefined : LEVEL),
    close: () => layer.close(),
  };
}

function drizzleOf(layer: DataLayer, url: string, hook?: StartHook): HostedClient {
  const stock = url.startsWith('postgres')
    ? pgTable('Stock', { id: integer(), quantity: integer() })
    : (mysqlTable('Stock', { id: int(), quantity: int() }) as never);
  const onBegin = hook && ((tx: unknown) => hook((sql) => OWN.Drizzle.raw(tx as never, sql)));
  return {
    ...partsOf('Drizzle', layer),
    transactions: drizzleTransactions('CLIENT', { onBegin }),
    insert: (row, handle = layer.client) => (handle as NodePgDatabase).insert(stock).values(row),
  };
}

/** The same client under nestjs-cls. Only a transaction without a callback has a handle there. */
export function underHost(client: Client, isPrisma: boolean): Client {
  const { adapter } = (client as HostedClient).layer;
  @Module({ providers: client.providers, exports: ['CLIENT'] })
  class ClientModule {}
  let host: TransactionHost<TransactionalAdapter<unknown, unknown, object>>;
  const options = { isolationLevel: isPrisma ? 'ReadCommitted' : LEVEL, timeout: 60_000, maxWait: 60_000 };
  return {
    ...client,
    imports: [
      ClsModule.forRoot({ plugins: [new ClsPluginTransactional({ imports: [ClientModule], adapter })] }),
    ],
    providers: [],
    transactions: clsTransactions(),
    started: (module) => (host = module.get(TransactionHost)),
    query: (sql, handle = host.tx) => client.query(sql, handle),
    insert: (row, handle = host.tx) => client.insert(row, handle),
    transaction: (work, handle) =>
      handle === undefined
        ? host.withTransaction(Propagation.Nested, options, () => work(undefined))
        : client.transaction(work, handle),
  };
}
