/**
 * Every setup of `transaction: true` that the manual gives, made from the code of its pages. That code is changed only to use another
 * driver or strategy, and to switch on the client's timeouts, which expire only when a test says so.
 */
import { join } from 'node:path';
import { MikroORM, Utils } from '@mikro-orm/core';
import type { SqlEntityManager } from '@mikro-orm/postgresql';
import type { INestApplicationContext, Type } from '@nestjs/common';
import { TransactionHost } from '@nestjs-cls/transactional';
import type { NodePgDatabase } from 'drizzle-orm/node-postgres';
import type { Knex } from 'knex';
import { type Kysely, sql as kyselySql } from 'kysely';
import type { DataLayer } from 'nestjs-distributed-lock';
import { Sequelize } from 'sequelize-typescript';
import { DataSource } from 'typeorm';
import { compiled, loaderOf, PRISMA_FOLDER } from '../../docs/page';
import type { PrismaClient } from '../../support/prisma/generated/prisma/client';
import { rawOnPrisma8, type Queries } from '../../support/prisma/prisma-8';
import { LIMITS } from './timeouts';

export type Database = 'PostgreSQL' | 'MariaDB' | 'MySQL';

export type Send = (sql: string) => Promise<unknown>;

/** What an application does with its client. */
export interface Client {
  /** Sends a query as the page's locked method does. */
  readonly send: Send;
  /** Runs the application's own transaction. */
  transaction(work: (send: Send) => Promise<unknown>): Promise<unknown>;
  /** Only if the page's module leaves the pool open. */
  close?(): Promise<unknown>;
}

/** A timeout of a client. */
export interface TimeOut {
  readonly limit: number;
  /** Sends a query with it, unless each query has it. */
  readonly send?: (app: INestApplicationContext, sql: string) => Promise<unknown>;
}

type Load = ReturnType<typeof loaderOf>;
type Change = readonly [from: string | RegExp, to: string];

export interface Setup {
  readonly name: string;
  readonly pages: readonly string[];
  readonly changes: readonly Change[];
  /** Whether its driver is `pg`, which gets its `query_timeout` in the address of the database. */
  readonly hasPg: boolean;
  /** The client's default. */
  readonly poolSize: number;
  readonly timeouts: Readonly<Record<string, TimeOut>>;
  imports(load: Load): readonly unknown[];
  client(app: INestApplicationContext, load: Load): Client;
}

/** Reads the files of a setup's pages. Each change must fit a file, so that none goes stale when a page is edited. */
export function readPages({ pages, changes, imports }: Setup): { load: Load; modules: Type[] } {
  const unused = new Set(changes);
  const load = loaderOf(pages, {}, (snippet) => {
    let { code } = snippet;
    for (const change of changes) {
      const changed = code.replaceAll(...change);
      if (changed !== code) unused.delete(change);
      code = changed;
    }
    return compiled({ ...snippet, code });
  });
  const modules = imports(load) as Type[];
  expect([...unused]).toEqual([]);
  return { load, modules };
}

export function setupsOn(database: Database): readonly Setup[] {
  const isPostgres = database === 'PostgreSQL';
  const drizzles = isPostgres ? [drizzle('pg'), drizzle('postgres.js')] : [drizzle('mysql2')];
  return [
    withTypeormLock(typeorm(database)),
    typeorm(database),
    mikroOrm(database),
    sequelize(database),
    prisma(database),
    ...drizzles,
    knex(database),
    kysely(database),
    prismaThroughCls(database),
    ...drizzles.map(drizzleThroughCls),
    ...(isPostgres ? [prisma8(), ownLayer()] : []),
  ];
}

/** @param changes - for MySQL and MariaDB */
function onDriver(database: Database, changes: readonly Change[]) {
  const hasPg = database === 'PostgreSQL';
  const timeouts: Setup['timeouts'] = hasPg ? { query_timeout: { limit: LIMITS.query_timeout } } : {};
  return { hasPg, poolSize: 10, changes: hasPg ? [] : changes, timeouts };
}

function typeorm(database: Database): Setup {
  const options = `enableQueryTimeout: true, maxQueryExecutionTime: ${LIMITS.perQuery}`;
  return {
    ...onDriver(database, [["type: 'postgres'", `type: '${database.toLowerCase()}', ${options}`]]),
    ...(database !== 'PostgreSQL' && { timeouts: { enableQueryTimeout: { limit: LIMITS.perQuery } } }),
    name: 'TypeORM',
    pages: ['docs/orms/typeorm.md'],
    imports: (load) => [load('./database.module')['DatabaseModule']],
    client: (app) => ({
      send: (sql) => app.get(DataSource).query(sql),
      transaction: (work) => app.get(DataSource).transaction((manager) => work((sql) => manager.query(sql))),
    }),
  };
}

function withTypeormLock(setup: Setup): Setup {
  const strategy: readonly Change[] = [
    [/strategy: redisLock[^]*typeormTransactions\(\)/g, 'strategy: typeormLock()'],
    ['typeormTransactions }', 'typeormLock }'],
  ];
  return { ...setup, name: 'typeormLock()', changes: [...setup.changes, ...strategy] };
}

function mikroOrm(database: Database): Setup {
  // Also for MariaDB, whose own driver gives a login only one second.
  const driver = onDriver(database, [
    ['PostgreSqlDriver', 'MySqlDriver'],
    ['@mikro-orm/postgresql', '@mikro-orm/mysql'],
  ]);
  // It drops the parameters of the address.
  const limit = `{ query_timeout: ${LIMITS.query_timeout} }`;
  const options = Utils.getORMVersion().startsWith('6.') ? `{ connection: ${limit} }` : limit;
  return {
    ...driver,
    ...(driver.hasPg && { changes: [['clientUrl:', `driverOptions: ${options}, clientUrl:`]] }),
    name: 'MikroORM',
    pages: ['docs/orms/mikro-orm.md'],
    imports: (load) => [load('./mikro-stock.module')['StockModule']],
    client(app) {
      const em = app.get(MikroORM).em as SqlEntityManager;
      return {
        send: (sql) => em.execute(sql),
        transaction: (work) => em.fork().transactional((inner) => work((sql) => inner.execute(sql))),
      };
    },
  };
}

function sequelize(database: Database): Setup {
  return {
    ...onDriver(database, []),
    name: 'Sequelize',
    pages: ['docs/orms/sequelize.md'],
    poolSize: 5,
    imports: (load) => [load('./sequelize-stock.module')['StockModule']],
    client(app) {
      const db = app.get(Sequelize);
      return {
        send: (sql) => db.query(sql),
        transaction: (work) => db.transaction((transaction) => work((sql) => db.query(sql, { transaction }))),
      };
    },
  };
}

/** Prisma's own limits are a few seconds. */
const LONG_TIMEOUT = { maxWait: 120_000, timeout: 120_000 };

const sendOnPrisma = (on: unknown, sql: string) => (on as PrismaClient).$queryRawUnsafe(sql).then();

function prisma(database: Database): Setup {
  return {
    ...onDriver(database, [
      [/new Pool\(\{ connectionString: (.+) \}\)/g, '$1'],
      [/pool\.on\(.*/g, ''],
      ['disposeExternalPool', 'useTextProtocol'],
      ['PrismaPg', 'PrismaMariaDb'],
      ['adapter-pg', 'adapter-mariadb'],
      ['generated/prisma/', 'generated/prisma-mariadb/'],
    ]),
    name: 'Prisma',
    pages: ['docs/orms/prisma.md'],
    imports: (load) => [load('./prisma.module')['DatabaseModule'], load('./prisma-locks')['locks']],
    client(app, load) {
      const db = app.get(load('./prisma.module')['PrismaService'] as Type<PrismaClient>);
      return {
        send: (sql) => sendOnPrisma(db, sql),
        transaction: (work) => db.$transaction((tx) => work((sql) => sendOnPrisma(tx, sql)), LONG_TIMEOUT),
      };
    },
  };
}

function prisma8(): Setup {
  return {
    ...onDriver('PostgreSQL', []),
    name: 'Prisma 8',
    pages: ['docs/orms/prisma.md'],
    // The page imports the client from a file that Prisma writes. Each application needs a client of its own.
    changes: [
      [
        "import { db } from './prisma/db.js';",
        `import { connectPrisma8 } from '${join(PRISMA_FOLDER, 'prisma-8')}';
      const db = connectPrisma8({ url: process.env['DATABASE_URL'] });`,
      ],
    ],
    imports: (load) => [load('./db.module')['DatabaseModule'], load('./db-locks')['locks']],
    client(app) {
      const db = app.get<Queries>('DB');
      return {
        send: (sql) => rawOnPrisma8(db, sql),
        transaction: (work) => db.transaction((tx) => work((sql) => rawOnPrisma8(tx, sql))),
      };
    },
  };
}

type Drizzle = NodePgDatabase & { $client: { end(options?: object): Promise<void> } };

const sendOnDrizzle = async (on: unknown, sql: string) => (on as Drizzle).execute(sql);

/** The page says to leave out the listeners for the other drivers. */
const OWN_CLIENT: readonly Change[] = [
  [/drizzle\((.*)\);/g, 'drizzle(postgres($1));'],
  ['function connect', "import postgres from 'postgres';\n$&"],
];

function drizzle(driver: 'pg' | 'postgres.js' | 'mysql2'): Setup {
  return {
    ...onDriver(driver === 'pg' ? 'PostgreSQL' : 'MySQL', [
      ['drizzle-orm/node-postgres', `drizzle-orm/${driver.replace('.', '-')}`],
      [/db\.\$client\.on\(.*/g, ''],
      ...(driver === 'postgres.js' ? OWN_CLIENT : []),
    ]),
    name: `Drizzle on ${driver}`,
    pages: ['docs/orms/drizzle.md'],
    imports: (load) => [load('./drizzle.module')['DatabaseModule'], load('./drizzle-locks')['locks']],
    client(app) {
      const db = app.get<Drizzle>('DRIZZLE');
      return {
        send: (sql) => sendOnDrizzle(db, sql),
        transaction: (work) => db.transaction((tx) => work((sql) => sendOnDrizzle(tx, sql))),
        close: () => db.$client.end(driver === 'postgres.js' ? { timeout: 0 } : undefined),
      };
    },
  };
}

/** The common page, with the module and the adapter of one client. */
function throughCls(
  page: string,
  [module, adapter]: readonly [module: string, adapter: string],
  send: (tx: never, sql: string) => Promise<unknown>,
  { options = {}, close }: { options?: object; close?: (tx: never) => Promise<unknown> },
) {
  const files = `import { DatabaseModule } from './${module}.js'; import { adapter } from './${adapter}.js';`;
  const change: Change = ["import { adapter, DatabaseModule } from './knex.module.js';", files];
  const setup = {
    pages: ['docs/orms/nestjs-cls.md', page],
    imports: (load: Load) => [load('./locks.module')['LocksModule']],
    client(app: INestApplicationContext): Client {
      const host = app.get<TransactionHost>(TransactionHost);
      const sendOnHost: Send = (sql) => send(host.tx, sql);
      return {
        send: sendOnHost,
        transaction: (work) => host.withTransaction(options as never, () => work(sendOnHost)),
        close: async () => close?.(host.tx),
      };
    },
  };
  return <Base extends Pick<Setup, 'changes'>>(base: Base) => ({
    ...base,
    ...setup,
    changes: [...base.changes, change],
  });
}

function knex(database: Database): Setup {
  const driver = onDriver(database, [["client: 'pg'", "client: 'mysql2'"]]);
  const timeOut = (cancel: boolean): TimeOut => ({
    limit: LIMITS.perQuery,
    send: async (app, sql): Promise<unknown> =>
      (app.get(TransactionHost).tx as Knex).raw(sql).timeout(LIMITS.perQuery, { cancel }),
  });
  const send = async (tx: Knex, sql: string): Promise<unknown> => tx.raw(sql);
  const close = (db: Knex) => db.destroy();
  return {
    ...throughCls('docs/orms/knex.md', ['knex.module', 'knex.module'], send, { close })(driver),
    name: 'Knex',
    timeouts: { ...driver.timeouts, 'timeout()': timeOut(false), 'timeout() with cancel': timeOut(true) },
  };
}

function kysely(database: Database): Setup {
  const driver = onDriver(database, [
    ['PostgresDialect', 'MysqlDialect'],
    ["{ Pool } from 'pg'", "{ createPool } from 'mysql2'"],
    ['new Pool({ connectionString:', 'createPool({ uri:'],
    [/pool\.on\(.*/g, ''],
  ]);
  const send = (tx: Kysely<object>, sql: string) => kyselySql.raw(sql).execute(tx);
  const close = (db: Kysely<object>) => db.destroy();
  return {
    ...throughCls('docs/orms/kysely.md', ['kysely.module', 'kysely.module'], send, { close })(driver),
    name: 'Kysely',
  };
}

function prismaThroughCls(database: Database): Setup {
  const base = prisma(database);
  const changes: Change[] = [...base.changes, ['30_000', String(LIMITS.prismaTransaction)]];
  if (!base.hasPg) changes.push(["'postgresql'", "'mysql'"]);
  const files = ['prisma.module', 'prisma.adapter'] as const;
  return {
    ...throughCls('docs/orms/prisma.md', files, sendOnPrisma, { options: LONG_TIMEOUT })({
      ...base,
      changes,
    }),
    name: 'Prisma through nestjs-cls',
    timeouts: { ...base.timeouts, timeout: { limit: LIMITS.prismaTransaction } },
  };
}

function drizzleThroughCls(base: Setup): Setup {
  const close = (db: Drizzle) => db.$client.end(base.name.endsWith('.js') ? { timeout: 0 } : undefined);
  const files = ['drizzle.module', 'drizzle.adapter'] as const;
  return {
    ...throughCls('docs/orms/drizzle.md', files, sendOnDrizzle, { close })(base),
    name: `${base.name} through nestjs-cls`,
  };
}

function ownLayer(): Setup {
  type Own = { layer: DataLayer; query: Send };
  return {
    ...onDriver('PostgreSQL', []),
    name: 'an own data layer',
    pages: ['docs/guides/own-data-layer.md'],
    imports: (load) => [load('./pg-stock.module')['StockModule']],
    client(app, load) {
      const db = app.get(load('./database')['Database'] as Type<Own>);
      const options = { isReadCommitted: false, waitTime: 120_000 };
      return {
        send: (sql) => db.query(sql),
        transaction: (work) => db.layer.transaction((tx) => work((sql) => db.layer.query(sql, tx)), options),
      };
    },
  };
}
