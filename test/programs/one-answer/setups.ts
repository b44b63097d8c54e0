/** The setups that run each program, and all that they may differ in. */
import { AsyncResource } from 'node:async_hooks';
import { randomUUID } from 'node:crypto';
import type { ModuleMetadata } from '@nestjs/common';
import { Test, type TestingModule } from '@nestjs/testing';
import { LockModule, LockService, type LockDefaults } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import type { Servers } from '../applications';
import { CLIENTS, underHost, type Client, type StartHook } from './clients';

/** The names of the setups match these patterns. Apart from this table, a program has one answer. */
const DIFFERENCES = {
  /** Its program begins a transaction inside a plain lock instead. */
  'has no transactional calls': /alone/,
  /** The lock is a row of the transaction. It has no `limit` either. */
  'has only transactional calls': /typeormLock/,
  /** Its program uses a callback instead. */
  'has no transaction without a callback': /Prisma|Drizzle/,
  /** Kysely has no `transaction()` inside a transaction, so its program runs those steps directly. */
  'has no savepoint with a callback': /Kysely/,
  /** So it rolls back to the wrong one, also without the library. Its program has no savepoint in a savepoint. */
  'gives nested savepoints one name': /Sequelize alone/,
  /** Nothing tells the library of its commit, so the call is refused. */
  "can't keep a lock in a transaction without a callback": /Kysely/,
  /** A transactional call would begin a second one, so its program makes plain calls in one that the client has begun. */
  'has a host that knows only its own transactions': /cls/,
  /** Its injected manager stays in the transaction, so a listener that nothing holds back may come after the commit, and fail. */
  'keeps a listener in the transaction of its sender': /MikroORM alone/,
  /**
   * So it refuses a query of a second transaction that needs those rows. It can't see the tables of a function, so a listener in an own
   * transaction may read rows that are rolled back later. Its program has none there.
   */
  'sees which tables a lock has written': /TypeORM/,
  /** The library can't roll it back, so a later call in it would wait in vain for such a key. Its program makes none. */
  'keeps the other locks of a transaction that has lost one': /^(?!TypeORM).* alone|(Knex|Kysely) under/,
  /** A transactional listener then begins a second one, which may wait in vain for the fence of the first. Its program has none. */
  'joins a passed transaction only with a call that gets it': /MikroORM with/,
  /** Only TypeORM and two layers have one. The program sets its tenant by hand instead. */
  'has no start hook': /^(?!TypeORM with|(Prisma|Drizzle).* with its layer)/,
  /** A subscriber hears of every transaction, and `onBegin` only of those of calls. */
  'runs its start hook only for calls': /^(?!TypeORM with)/,
  /** Without the lock it would join the transaction around it, so it may mean a setting for its caller. */
  'has a transaction() that joins': /cls|MikroORM/,
  /** Its program uses a transaction instead. */
  'has no query runners': /^(?!TypeORM)/,
};

export type Difference = keyof typeof DIFFERENCES;

export class Setup {
  readonly name: string;

  constructor(
    readonly client: keyof typeof CLIENTS,
    readonly way: 'alone' | 'with its layer' | 'under nestjs-cls' | 'with typeormLock',
  ) {
    this.name = `${client} ${way}`;
  }

  differs(how: Difference): boolean {
    return DIFFERENCES[how].test(this.name);
  }
}

const WAYS: Record<Setup['client'], readonly Setup['way'][]> = {
  TypeORM: ['with typeormLock', 'with its layer', 'alone'],
  Prisma: ['with its layer', 'under nestjs-cls', 'alone'],
  'Prisma 8': ['with its layer', 'alone'],
  Drizzle: ['with its layer', 'under nestjs-cls', 'alone'],
  Knex: ['under nestjs-cls', 'alone'],
  Kysely: ['under nestjs-cls', 'alone'],
  Sequelize: ['with its layer', 'alone'],
  MikroORM: ['with its layer', 'alone'],
  'Drizzle on postgres.js': ['with its layer', 'alone'],
};

export function setupsOn(isPostgres: boolean): readonly Setup[] {
  return (Object.keys(WAYS) as Setup['client'][])
    .filter((client) => isPostgres || !/postgres\.js|Prisma 8/.test(client))
    .flatMap((client) => WAYS[client].map((way) => new Setup(client, way)));
}

export interface Application {
  readonly setup: Setup;
  readonly client: Client;
  readonly module: TestingModule;
  readonly locks: LockService;
  close(): Promise<unknown>;
}

export async function startApplication(
  setup: Setup,
  servers: Servers,
  { imports = [], providers = [], hook }: ModuleMetadata & { readonly hook?: StartHook },
  defaults?: LockDefaults,
): Promise<Application> {
  const bare = await CLIENTS[setup.client](servers.database, hook);
  const client = setup.way === 'under nestjs-cls' ? underHost(bare, setup.client === 'Prisma') : bare;
  const isRowLock = setup.way === 'with typeormLock';
  const locks = LockModule.forRoot({
    strategy: isRowLock ? typeormLock() : redisLock({ url: servers.redis, prefix: `${randomUUID()}:` }),
    transactions: isRowLock || setup.way === 'alone' ? undefined : client.transactions,
    defaults: { waitTime: 20_000, ttl: 60_000, ...defaults },
    shutdownTimeout: 100,
  });
  const module = await Test.createTestingModule({
    imports: [...(client.imports ?? []), ...imports, locks],
    providers: [...(client.providers ?? []), ...providers],
  }).compile();
  await module.init();
  client.started?.(module);
  return {
    setup,
    client,
    module,
    locks: module.get(LockService),
    close: () => module.close().then(() => client.close()),
  };
}

const outsideRequests = AsyncResource.bind((work: () => unknown) => work());

/** Runs work in a new async context, which knows of no lock and no transaction. */
export function elsewhere<T>(work: () => T): T {
  return outsideRequests(() => new AsyncResource('request').runInAsyncScope(work)) as T;
}

export function asRequest<T>({ client }: Application, work: () => Promise<T>): Promise<T> {
  return elsewhere(() => client.request?.(work) ?? work());
}

/** With its causes, because clients wrap errors. */
export function textOf(error: unknown): string {
  const { name, message, cause } = error as Error;
  return `${name}: ${message}${cause === undefined ? '' : `\n${textOf(cause)}`}`;
}
