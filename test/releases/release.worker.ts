// An application on whichever release is installed beside this file. It loads the ORMs and the test helpers on demand, to start fast.
import { appendFileSync, existsSync, mkdirSync, readdirSync, rmdirSync } from 'node:fs';
import { createRequire, syncBuiltinESMExports } from 'node:module';
import os from 'node:os';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import type { MikroORM } from '@mikro-orm/core';
import type { DynamicModule, INestApplicationContext } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { Cron, ScheduleModule } from '@nestjs/schedule';
import { TypeOrmModule } from '@nestjs/typeorm';
import {
  ExclusiveJob,
  LockModule,
  type LockOptions,
  LockService,
  type LockStrategyFactory,
  type LockTransactionsFactory,
} from 'nestjs-distributed-lock';
import { quorumLock } from 'nestjs-distributed-lock/quorum';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import * as typeorm from 'nestjs-distributed-lock/typeorm';
import type { Sequelize } from 'sequelize';
import { DataSource, EntitySchema, type MigrationInterface, type QueryRunner } from 'typeorm';
import type { Database, Orm } from './stored-data';

/** Beside `redis` or `leases`, which lock, the database fences. */
export interface Store {
  readonly redis?: string;
  readonly database?: string;
  /** The client of `database`, if it is not TypeORM. */
  readonly orm?: Orm;
  readonly synchronize?: boolean;
  readonly masters?: readonly string[];
  /** The database of `sqlLock()`. */
  readonly leases?: string;
  /** Schedules all methods of `Jobs` for a time that is half a day away, or `settle` for every second. */
  readonly jobs?: 'daily' | 'every second';
}

export type Actions = typeof actions;

const Item = new EntitySchema({ name: 'item', columns: { id: { type: 'int', primary: true } } });
// Recorded data has the name of its host.
os.hostname = () => 'web-1';
syncBuiltinESMExports();

const load = createRequire(__filename);
let app: INestApplicationContext;
let locks: LockService;
let runs = 0;

class Jobs {
  async export(): Promise<void> {
    await new Promise(() => undefined);
  }

  async invoice(): Promise<void> {
    throw Object.assign(new RangeError('declined'), { code: 'E_BANK' });
  }

  async report(): Promise<void> {}

  async settle(): Promise<void> {
    runs += 1;
  }
}

function scheduleJobs(isDaily: boolean): DynamicModule {
  const time = isDaily ? `0 ${(new Date().getUTCHours() + 12) % 24} * * *` : '* * * * * *';
  for (const method of isDaily ? ['export', 'invoice', 'report', 'settle'] : ['settle']) {
    const job = ExclusiveJob(`${method}:서울's`, { oncePerTick: true, ttl: 5_000 }) as MethodDecorator;
    decorate(Jobs.prototype, method, [Cron(time, { timeZone: 'UTC' }), job]);
  }
  return { module: class Scheduled {}, imports: [ScheduleModule.forRoot()], providers: [Jobs] };
}

function decorate(prototype: object, method: string, decorators: MethodDecorator[]): void {
  const plain = Object.getOwnPropertyDescriptor(prototype, method);
  Object.defineProperty(prototype, method, Reflect.decorate(decorators, prototype, method, plain));
}

const actions = {
  /** The statements that a migration sends. */
  async migration(type: Database, name: string): Promise<string[]> {
    const statements: string[] = [];
    const printer = {
      connection: new DataSource({ type }),
      query: (sql: string) => statements.push(sql),
    };
    const Migration = Reflect.get(typeorm, name) as new () => MigrationInterface;
    await new Migration().up(printer as unknown as QueryRunner);
    return statements;
  },

  /** The statements with which an ORM creates the lock table. */
  async creation(url: string, orm: Orm): Promise<string> {
    if (orm === 'mikro-orm') return (await openMikroOrm(url)).schema.getCreateSchemaSQL({ wrap: false });
    const statements: string[] = [];
    const printer = Object.assign(openSequelize(url), { query: (sql: string) => statements.push(sql) });
    await sequelizeEntry().lockTableMigration.up(printer);
    return statements.join(';\n');
  },

  async start(store: Store): Promise<void> {
    const { module, transactions } = await clientOf(store);
    const imports = [LockModule.forRoot({ strategy: strategyOf(store), transactions })];
    if (module !== undefined) imports.push(module);
    if (store.jobs !== undefined) imports.push(scheduleJobs(store.jobs === 'daily'));
    const options = { logger: false, abortOnError: false } as const;
    app = await NestFactory.createApplicationContext({ module: class Root {}, imports }, options);
    locks = app.get(LockService);
  },

  /** Resolves to the id of this process, as the job's record has it. */
  async tick(method: keyof Jobs): Promise<number> {
    const testing = load(
      'nestjs-distributed-lock/testing',
    ) as typeof import('nestjs-distributed-lock/testing');
    await testing.fireTick([app], Jobs, method);
    return process.pid;
  },

  jobs: () => locks.jobs(),

  runs: async () => runs,

  run: (key: string, options: LockOptions<number>) => locks.run(key, ({ token }) => token ?? 0, options),

  hold: async (key: string, options: LockOptions) => (await locks.acquire(key, options)).token ?? 0,

  /** Each call makes a folder, which fails beside another holder, and notes its process and token. */
  async contend(key: string, options: LockOptions, calls: number, folder: string): Promise<void> {
    const work = async ({ token }: { readonly token?: number }): Promise<void> => {
      mkdirSync(join(folder, 'held'));
      appendFileSync(join(folder, 'turns'), `${process.pid} ${token ?? 0}\n`);
      await sleep(3);
      rmdirSync(join(folder, 'held'));
    };
    await Promise.all(
      Array.from({ length: calls }, () => locks.run(key, work, { waitTime: 120_000, ...options })),
    );
  },

  /** Readers, a writer, and readers again. Each has a folder while it holds the lock. Returns the most readers at a time. */
  async share(key: string, readers: number, folder: string): Promise<number> {
    let most = 0;
    const work = async (name: string, duration: number): Promise<void> => {
      mkdirSync(join(folder, name));
      await sleep(duration);
      const holders = readdirSync(folder).length;
      if (holders > 1 && existsSync(join(folder, 'writer'))) throw new Error('A writer was not alone.');
      most = Math.max(most, holders);
      rmdirSync(join(folder, name));
    };
    const options = { waitTime: 120_000, ttl: 30_000 };
    const read = async (lease: {
      readonly token?: number;
      extend(ttl: number): Promise<void>;
    }): Promise<void> => {
      await lease.extend(30_000);
      await work(String(lease.token), 500);
    };
    const crowd = (): Promise<void>[] =>
      Array.from({ length: readers }, () => locks.run(key, read, { ...options, shared: true }));
    await Promise.all([...crowd(), locks.run(key, () => work('writer', 50), options), ...crowd()]);
    return most;
  },
};

const mikroOrmEntry = () =>
  load('nestjs-distributed-lock/mikro-orm') as typeof import('nestjs-distributed-lock/mikro-orm');
const sequelizeEntry = () =>
  load('nestjs-distributed-lock/sequelize') as typeof import('nestjs-distributed-lock/sequelize');

function openMikroOrm(url: string): Promise<MikroORM> {
  const driver = load(`@mikro-orm/${typeOf(url).replace('postgres', 'postgresql')}`) as {
    MikroORM: typeof MikroORM;
  };
  return driver.MikroORM.init({ clientUrl: url, entities: [mikroOrmEntry().LockTableSchema] });
}

function openSequelize(url: string): Sequelize {
  return new (load('sequelize') as typeof import('sequelize')).Sequelize(url, { logging: false });
}

async function clientOf({
  database: url,
  orm,
  synchronize,
}: Store): Promise<{ module?: DynamicModule; transactions?: LockTransactionsFactory }> {
  if (url === undefined) return {};
  if (orm === undefined) {
    const module = TypeOrmModule.forRoot({ type: typeOf(url), url, synchronize, entities: [Item] });
    return { module, transactions: typeorm.typeormTransactions() };
  }
  const [provide, useValue, transactions] =
    orm === 'mikro-orm'
      ? [
          (load('@mikro-orm/core') as typeof import('@mikro-orm/core')).MikroORM,
          await openMikroOrm(url),
          mikroOrmEntry().mikroOrmTransactions(),
        ]
      : ['SEQUELIZE', openSequelize(url), sequelizeEntry().sequelizeTransactions()];
  return { module: { module: class Client {}, providers: [{ provide, useValue }] }, transactions };
}

function strategyOf({ redis, masters, leases }: Store): LockStrategyFactory {
  if (leases !== undefined) return sqlLock({ url: leases, retryDelay: 5 });
  if (redis !== undefined) return redisLock({ url: redis });
  if (masters === undefined) return typeorm.typeormLock({ resources: { item: Item } });
  return quorumLock({ nodes: masters, retryDelay: 5, nodeTimeout: 2_000 });
}

function typeOf(url: string): Database {
  if (url.startsWith('postgres')) return 'postgres';
  return url.startsWith('mysql') ? 'mysql' : 'mariadb';
}

process.on('message', ([id, action, args]: [number, keyof Actions, unknown[]]) => {
  (actions[action] as (...args: unknown[]) => Promise<unknown>)(...args).then(
    (value) => process.send?.({ id, value }),
    ({ code, message }: NodeJS.ErrnoException) => process.send?.({ id, error: `${code}: ${message}` }),
  );
});
process.on('disconnect', () => process.exit());
