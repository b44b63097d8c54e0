/** A client of Prisma 8 for the tables `Stock` and `Sale`, and what the shared suites do with it. */
import { createRequire } from 'node:module';
import type * as ormClient from '@prisma/orm-postgres/orm-client';
import type * as runtime from '@prisma/orm-postgres/runtime';
import type { Isolation } from '../cls/own-transactions';
import type * as shop from './prisma/contract';
import type { db } from './prisma/db';

export type Prisma8 = typeof db;

/** The client, or a `tx`. */
export type Queries = Pick<Prisma8, 'orm' | 'raw' | 'query' | 'execute'> & {
  transaction<T>(work: (tx: Queries) => PromiseLike<T>, options?: object): Promise<T>;
};

export const CREATE_SALE = 'CREATE TABLE "Sale" (id int PRIMARY KEY, "stockId" int NOT NULL)';

/** Prisma is loaded on first use, because that takes seconds, and many files use only the other clients of a suite. */
const load = createRequire(__filename);

/** @param options - of `postgres()`. The tests create their tables with SQL, so the database has no signature. */
export function connectPrisma8(options: object): Prisma8 {
  const { default: postgres } = load('@prisma/orm-postgres/runtime') as typeof runtime;
  const { contract } = load('./prisma/contract') as typeof shop;
  return postgres({ contract, verifyContractSignature: false, ...options });
}

/** Resolves to the rows of any SQL. Prisma decodes only declared columns, so whole numbers are read here. */
export async function rawOnPrisma8(on: Queries, sql: string): Promise<Record<string, unknown>[]> {
  const rows = (await on.query(
    on.raw
      .sql([sql] as never)
      .affectedCount()
      .build(),
  )) as unknown as Record<string, string>[];
  const decode = ([column, text]: [string, string]) =>
    [column, /^-?\d+$/.test(text) ? Number(text) : text] as const;
  return rows.map((row) => Object.fromEntries(Object.entries(row).map(decode)));
}

/** Reads the quantity, and then writes one more. */
export async function countOnPrisma8(on: Queries): Promise<void> {
  const stock = on.orm.public.Stock.where({ id: 1 });
  await stock.updateFirst({ quantity: Number((await stock.first())?.quantity) + 1 });
}

const LEVELS = {
  'read committed': 'ReadCommitted',
  'repeatable read': 'RepeatableRead',
  serializable: 'Serializable',
};

export function openPrisma8(url: string) {
  const client = connectPrisma8({ url });
  const on = (handle: unknown = client) => handle as Queries;
  return {
    client,
    query: (sql: string, handle?: unknown) => rawOnPrisma8(on(handle), sql),
    insert: (row: { id: number; quantity: number }, handle?: unknown) =>
      on(handle).orm.public.Stock.create(row),
    transaction: <T>(work: (tx: never) => Promise<T>, handle?: unknown, isolation?: Isolation): Promise<T> =>
      on(handle).transaction(
        work as (tx: Queries) => Promise<T>,
        isolation && { isolationLevel: LEVELS[isolation] },
      ),
    count: (handle?: unknown) => countOnPrisma8(on(handle)),
    /** Begins a transaction without a callback, and gives it the members of a `tx`. */
    async manual() {
      const connection = await client.runtime().connection();
      const begun = await connection.transaction();
      const { orm } = load('@prisma/orm-postgres/orm-client') as typeof ormClient;
      return {
        tx: {
          orm: orm({ runtime: begun, context: client.context }),
          raw: client.raw,
          query: begun.query.bind(begun),
        },
        end: (how: 'commit' | 'rollback') => begun[how]().finally(() => connection.release()),
      };
    },
    close: () => client.close(),
  };
}
