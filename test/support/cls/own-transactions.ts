/** What the tests do on each client of `DATA_LAYERS` itself, without a host or a data layer. */
import type { NodePgDatabase } from 'drizzle-orm/node-postgres';
import type { Knex } from 'knex';
import { sql, type Kysely } from 'kysely';
import type { PrismaClient } from '../prisma/generated/prisma/client';
import type { DATA_LAYERS } from './data-layers';

export type Isolation = 'read committed' | 'repeatable read' | 'serializable';

interface Own {
  transaction<T>(client: never, work: (tx: unknown) => Promise<T>, isolation?: Isolation): PromiseLike<T>;
  /** Lazy, if the client's queries are. */
  raw(on: never, text: string): PromiseLike<unknown>;
}

const PRISMA_LEVELS = {
  'read committed': 'ReadCommitted',
  'repeatable read': 'RepeatableRead',
  serializable: 'Serializable',
} as const;

export const OWN: Readonly<Record<keyof typeof DATA_LAYERS, Own>> = {
  Prisma: {
    transaction: (client: PrismaClient, work, level) =>
      client.$transaction(work, { isolationLevel: level && PRISMA_LEVELS[level], maxWait: 60_000 }),
    raw: (on: PrismaClient, text) => on.$queryRawUnsafe(text),
  },
  Drizzle: {
    transaction: (client: NodePgDatabase, work, isolationLevel) =>
      client.transaction(work, isolationLevel && { isolationLevel }),
    raw: (on: NodePgDatabase, text) => on.execute(text),
  },
  Knex: {
    transaction: (client: Knex, work, isolationLevel) => client.transaction(work, { isolationLevel }),
    raw: (on: Knex, text) => on.raw(text),
  },
  Kysely: {
    transaction: (client: Kysely<object>, work, level) =>
      (level
        ? client.transaction().setIsolationLevel(level).setAccessMode('read write')
        : client.transaction()
      ).execute(work),
    raw: (on: Kysely<object>, text) => sql.raw(text).execute(on),
  },
};

export const CLIENT_NAMES = Object.keys(OWN) as (keyof typeof OWN)[];
