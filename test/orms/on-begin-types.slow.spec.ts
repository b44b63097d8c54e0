import { sql } from 'drizzle-orm';
import type { NodePgDatabase } from 'drizzle-orm/node-postgres';
import { drizzleTransactions, type InjectedClientOptions } from 'nestjs-distributed-lock/drizzle';
import { prismaTransactions } from 'nestjs-distributed-lock/prisma';
import { Prisma } from '../support/prisma/generated/prisma/client';
import type { Queries } from '../support/prisma/prisma-8';

it('types the tx of onBegin, with and without an annotation', () => {
  const released: InjectedClientOptions = { field: 'db' };
  const factories = [
    prismaTransactions('DB', released),
    prismaTransactions('DB', {
      onBegin: (tx: Prisma.TransactionClient) => tx.stock.count(),
      dataSources: { reports: { token: 'REPORTS', onBegin: (tx) => tx.$executeRaw(Prisma.sql`SELECT 1`) } },
    }),
    prismaTransactions('DB', { onBegin: (tx: Queries) => tx.orm.public.Stock.first() }),
    // @ts-expect-error: this is a method of Drizzle.
    prismaTransactions('DB', { onBegin: (tx) => void tx.execute }),
    drizzleTransactions('DB', {
      onBegin: (tx) => tx.execute(sql`SELECT 1`),
      dataSources: { reports: { token: 'REPORTS', onBegin: (tx: NodePgDatabase) => tx.$count(sql`stock`) } },
    }),
    // @ts-expect-error: a text is no transaction.
    drizzleTransactions('DB', { onBegin: (tx: string) => tx }),
  ];
  expect(factories).toEqual(Array(6).fill(expect.any(Function)));
});
