import { randomUUID } from 'node:crypto';
import { Injectable, Module, type ModuleMetadata } from '@nestjs/common';
import { Test, type TestingModule } from '@nestjs/testing';
import {
  ClsPluginTransactional,
  Propagation,
  TransactionHost,
  type TransactionalAdapter,
} from '@nestjs-cls/transactional';
import type { NodePgDatabase } from 'drizzle-orm/node-postgres';
import type { Knex } from 'knex';
import { CompiledQuery, type Kysely } from 'kysely';
import { ClsModule } from 'nestjs-cls';
import {
  DistributedLock,
  LockModule,
  LockService,
  memoryLock,
  type LockStrategy,
  type StrategyContext,
} from 'nestjs-distributed-lock';
import { clsTransactions } from 'nestjs-distributed-lock/cls';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource, type EntityManager } from 'typeorm';
import { DATA_LAYERS, VARIANTS } from '../support/cls/data-layers';
import { INJECTED, injectedOn, isInjected, type InjectedName } from '../support/orms/injected-clients';
import { isOrm, ORM_NAMES, ORMS } from '../support/orms/orms';
import type { PrismaClient } from '../support/prisma/generated/prisma/client';
import { openDataSource } from '../support/typeorm/lock-data-source';
import { Counter, Line, Note } from './entities';

/** A strategy, and the client that the application's queries use. */
export interface Setup {
  readonly strategy: 'redisLock' | 'typeormLock' | 'memoryLock';
  readonly client: 'TypeORM' | keyof typeof LAYERS | keyof typeof ORMS | InjectedName;
}

export const LAYERS = { ...DATA_LAYERS, ...VARIANTS };

export const SETUPS: readonly Setup[] = [
  { strategy: 'typeormLock', client: 'TypeORM' },
  { strategy: 'redisLock', client: 'TypeORM' },
  { strategy: 'memoryLock', client: 'TypeORM' },
  ...(['Prisma', 'Drizzle', 'Knex', 'Kysely'] as const).map((client) => ({
    strategy: 'redisLock' as const,
    client,
  })),
];

/** {@link SETUPS}, and the other ways to set up their clients. */
export function setupsOn(isPostgres: boolean): readonly Setup[] {
  const clients = ['Kysely by hand', ...(isPostgres ? (['Drizzle on postgres.js'] as const) : [])] as const;
  return [...SETUPS, ...clients.map((client) => ({ strategy: 'redisLock' as const, client }))];
}

/** The ORMs with a data layer of their own. */
export const ORM_SETUPS: readonly Setup[] = ORM_NAMES.map((client) => ({ strategy: 'redisLock', client }));

/** Every data layer that works on a database. */
export function allSetupsOn(isPostgres: boolean): readonly Setup[] {
  const injected = injectedOn(isPostgres).map((client): Setup => ({ strategy: 'redisLock', client }));
  return [...setupsOn(isPostgres), ...ORM_SETUPS, ...injected];
}

/** An item of a batch. The first one of a run does the work of all. */
export interface Item {
  run(items: readonly this[]): Promise<void>;
}

const keysOf = (keys: string) => keys.split(' ');

/** Each method answers with the items themselves. */
@Injectable()
export class BatchedMethods {
  @DistributedLock(keysOf, { batch: 2 })
  async plain(_keys: string, _request: object, items: Item[]): Promise<Item[]> {
    await items[0].run(items);
    return items;
  }

  @DistributedLock(keysOf, { batch: 2, transaction: true })
  async transactional(_keys: string, _request: object, items: Item[]): Promise<Item[]> {
    await items[0].run(items);
    return items;
  }
}

/** Runs work in a transaction that is begun, ended and released by hand. */
export async function byHand(
  source: DataSource,
  work: (manager: EntityManager) => Promise<unknown>,
): Promise<void> {
  const runner = source.createQueryRunner();
  try {
    await runner.startTransaction();
    await work(runner.manager);
    await runner.commitTransaction();
  } catch (error) {
    if (runner.isTransactionActive) await runner.rollbackTransaction();
    throw error;
  } finally {
    await runner.release();
  }
}

/** A lock learns of a transaction that was begun by hand only from the arguments of its method. */
@Injectable()
export class MethodsWithManager {
  @DistributedLock(keysOf)
  async plain(_keys: string, _manager: EntityManager, work: () => Promise<unknown>): Promise<void> {
    await work();
  }

  @DistributedLock(keysOf, { transaction: true })
  async transactional(_keys: string, _manager: EntityManager, work: () => Promise<unknown>): Promise<void> {
    await work();
  }
}

/** One Nest application. `manager` is what a transaction of TypeORM passes to its work. */
export interface Application {
  readonly setup: Setup;
  readonly module: TestingModule;
  readonly locks: LockService;
  /** Whether `pg` has the option `pipeline: true`. */
  readonly isPipelined?: boolean;
  /** Reads the quantity in the table `Stock` and writes one more, with the client's own methods instead of SQL. */
  count(manager?: EntityManager): Promise<unknown>;
  query(sql: string, manager?: EntityManager): Promise<unknown>;
  rows(sql: string, manager?: EntityManager): Promise<readonly Readonly<Record<string, unknown>>[]>;
  transaction<T>(work: (manager?: EntityManager) => Promise<T>, manager?: EntityManager): Promise<T>;
  /** An outermost transaction with REPEATABLE READ. */
  repeatableRead<T>(work: (manager?: EntityManager) => Promise<T>): Promise<T>;
  serializable<T>(work: () => Promise<T>): Promise<T>;
  close(): Promise<unknown>;
}

export interface Servers {
  readonly database: string;
  readonly redis: string;
}

export const CREATE_ENTRIES = [
  'CREATE TABLE entries (book varchar(80) NOT NULL, id int NOT NULL, number int NOT NULL, PRIMARY KEY (book, id))',
  'CREATE TABLE notes (book varchar(80) NOT NULL, id int NOT NULL, PRIMARY KEY (book, id))',
  `CREATE TABLE note_lines (book varchar(80) NOT NULL, id int NOT NULL, text varchar(80) NOT NULL, note_book varchar(80),
    note_id int, PRIMARY KEY (book, id))`,
];

/** The time limits of the locks and of their transactions, in milliseconds. */
export interface Limits {
  readonly lock: { readonly waitTime: number; readonly ttl?: number };
  readonly transaction?: { readonly waitTime: number; readonly ttl: number };
}

/** How each client runs a text. */
export const RAW_QUERIES = {
  Prisma: (tx: PrismaClient, sql: string) => tx.$queryRawUnsafe(sql),
  Drizzle: (tx: NodePgDatabase, sql: string) => tx.execute(sql),
  'Drizzle on postgres.js': (tx: NodePgDatabase, sql: string) => tx.execute(sql),
  'Kysely by hand': (tx: Kysely<unknown>, sql: string) => tx.executeQuery(CompiledQuery.raw(sql)),
  Knex: (tx: Knex, sql: string) => tx.raw(sql),
  Kysely: (tx: Kysely<unknown>, sql: string) => tx.executeQuery(CompiledQuery.raw(sql)),
} satisfies Record<keyof typeof LAYERS, (tx: never, sql: string) => PromiseLike<unknown>>;

export type Rows = Awaited<ReturnType<Application['rows']>>;

/** Clients answer the rows, an object that has them, or an array that begins with them. */
export function rowsOf(answer: unknown): Rows {
  if (!Array.isArray(answer)) return (answer as { readonly rows: Rows }).rows;
  return (Array.isArray(answer[0]) ? answer[0] : answer) as Rows;
}

const prefix = `${randomUUID()}:`;

export async function startApplication(
  setup: Setup,
  servers: Servers,
  limits: Limits = { lock: { waitTime: 20_000 } },
  watch?: (strategy: LockStrategy) => void,
): Promise<Application> {
  const make = {
    typeormLock: () => typeormLock({ resources: { counter: Counter } }),
    memoryLock,
    redisLock: () => redisLock({ url: servers.redis, prefix }),
  }[setup.strategy]();
  const watched = (nest: StrategyContext) => {
    const made = make(nest);
    watch?.(made);
    return made;
  };
  const strategy = watch === undefined ? make : watched;
  const options = { strategy, shutdownTimeout: 100, defaults: { transaction: false, ...limits.lock } };
  if (setup.client === 'TypeORM') {
    const more = { entities: [Counter, Note, Line] };
    const dataSource = await openDataSource(servers.database, { poolSize: 30, more });
    const module = await start({
      imports: [LockModule.forRoot({ ...options, transactions: typeormTransactions(limits.transaction) })],
      providers: [{ provide: DataSource, useValue: dataSource }],
    });
    const query = (sql: string, manager = dataSource.manager) =>
      manager.query<Record<string, unknown>[]>(sql);
    return {
      setup,
      module,
      isPipelined: servers.database.includes('pipeline=true'),
      query,
      rows: query,
      count: async (manager = dataSource.manager) => {
        const { quantity } = await manager.findOneByOrFail(Counter, { id: 1 });
        await manager.update(Counter, 1, { quantity: quantity + 1 });
      },
      locks: module.get(LockService),
      transaction: (work, manager = dataSource.manager) => manager.transaction(work),
      repeatableRead: (work) => dataSource.transaction('REPEATABLE READ', work),
      serializable: (work) => dataSource.transaction('SERIALIZABLE', work),
      close: () => module.close().then(() => dataSource.destroy()),
    };
  }
  if (isOrm(setup.client) || isInjected(setup.client)) {
    const orm = await { ...ORMS, ...INJECTED }[setup.client](servers.database);
    const transactions = orm.transactions({ waitTime: limits.transaction?.waitTime });
    const module = await start({
      imports: [LockModule.forRoot({ ...options, transactions })],
      providers: [orm.provider],
    });
    return {
      setup,
      module,
      locks: module.get(LockService),
      query: (sql, handle) => orm.query(sql, handle),
      rows: async (sql, handle) => rowsOf(await orm.query(sql, handle)),
      count: (handle) => ('add' in orm ? orm.add(1, handle) : orm.count(handle)),
      transaction: (work, handle) => orm.transaction(work as never, handle),
      repeatableRead: (work) => orm.transaction(work as never, undefined, 'repeatable read'),
      serializable: (work) => orm.transaction(work, undefined, 'serializable'),
      close: () => module.close().then(() => orm.close()),
    };
  }
  const layer = LAYERS[setup.client](servers.database);
  @Module({ providers: [{ provide: 'CLIENT', useValue: layer.client }], exports: ['CLIENT'] })
  class ClientModule {}
  const plugins = [new ClsPluginTransactional({ imports: [ClientModule], adapter: layer.adapter })];
  const module = await start({
    imports: [
      ClsModule.forRoot({ plugins }),
      LockModule.forRoot({
        ...options,
        transactions: clsTransactions({ waitTime: limits.transaction?.waitTime }),
      }),
    ],
  });
  const host = module.get<TransactionHost<TransactionalAdapter<unknown, unknown, object>>>(TransactionHost);
  const rawQuery = RAW_QUERIES[setup.client];
  // If the first of its parallel queries fails, Prisma answers the others with nothing.
  const query = async (sql: string): Promise<unknown> =>
    ((await rawQuery(host.tx as never, sql)) as unknown) ??
    Promise.reject(new Error('The query was dropped.'));
  const transactionWith =
    (level: string, levelOfPrisma: string): Application['transaction'] =>
    (work) =>
      host.withTransaction(
        Propagation.Nested,
        {
          isolationLevel: setup.client === 'Prisma' ? levelOfPrisma : level,
          timeout: 60_000,
          maxWait: 60_000,
        },
        () => work(),
      );
  return {
    setup,
    module,
    query,
    locks: module.get(LockService),
    rows: async (sql) => rowsOf(await query(sql)),
    count: () => layer.count(host.tx),
    transaction: transactionWith('read committed', 'ReadCommitted'),
    repeatableRead: transactionWith('repeatable read', 'RepeatableRead'),
    serializable: transactionWith('serializable', 'Serializable'),
    close: () => module.close().then(() => layer.close()),
  };
}

async function start(metadata: ModuleMetadata): Promise<TestingModule> {
  const providers = [...(metadata.providers ?? []), BatchedMethods, MethodsWithManager];
  return (await Test.createTestingModule({ ...metadata, providers }).compile()).init();
}
