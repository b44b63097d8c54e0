/** Prisma and Drizzle with the data layers that wrap their injected client, behind the interface of the other ORMs. */
import type { NodePgDatabase } from 'drizzle-orm/node-postgres';
import { drizzleTransactions } from 'nestjs-distributed-lock/drizzle';
import { prismaTransactions } from 'nestjs-distributed-lock/prisma';
import { DATA_LAYERS, VARIANTS, type DataLayer } from '../cls/data-layers';
import type { PrismaClient } from '../prisma/generated/prisma/client';
import { openPrisma8 } from '../prisma/prisma-8';
import type { Orm } from './orms';

export type InjectedOrm = Omit<Orm, 'add' | 'request'> &
  Pick<DataLayer, 'client'> & { count(handle?: unknown): Promise<unknown> };

export const INJECTED = {
  'injected Prisma': (url: string) => prismaOf(DATA_LAYERS.Prisma(url)),
  'injected Prisma 8': prisma8Of,
  'injected Drizzle': (url: string) => drizzleOf(DATA_LAYERS.Drizzle(url)),
  'injected Drizzle on postgres.js': (url: string) => drizzleOf(VARIANTS['Drizzle on postgres.js'](url)),
};

export type InjectedName = keyof typeof INJECTED;

export function isInjected(name: string): name is InjectedName {
  return name in INJECTED;
}

export function injectedOn(isPostgres: boolean): readonly InjectedName[] {
  return (Object.keys(INJECTED) as InjectedName[]).filter(
    (name) => isPostgres || !/postgres\.js|Prisma 8/.test(name),
  );
}

function partsOf(layer: DataLayer) {
  const { client } = layer;
  return {
    client,
    provider: { provide: 'CLIENT', useValue: client },
    count: (handle = client) => layer.count(handle),
    close: () => layer.close(),
  };
}

function prismaOf(layer: DataLayer): InjectedOrm {
  const on = (handle = layer.client) => handle as PrismaClient;
  return {
    ...partsOf(layer),
    transactions: (options) => prismaTransactions('CLIENT', options),
    // If the first of its parallel queries fails, Prisma answers the others with nothing.
    query: async (sql, handle) =>
      (await on(handle).$queryRawUnsafe(sql)) ?? Promise.reject(new Error('The query was dropped.')),
    transaction: (work, handle, isolation = 'read committed') =>
      on(handle).$transaction(work, {
        isolationLevel: isolation.replace(/(?:^| )(.)/g, (_all, letter: string) =>
          letter.toUpperCase(),
        ) as never,
        maxWait: 60_000,
      }),
  };
}

function prisma8Of(url: string): InjectedOrm {
  const orm = openPrisma8(url);
  return {
    ...orm,
    provider: { provide: 'CLIENT', useValue: orm.client },
    transactions: (options) => prismaTransactions('CLIENT', options),
  };
}

function drizzleOf(layer: DataLayer): InjectedOrm {
  const on = (handle = layer.client) => handle as NodePgDatabase;
  return {
    ...partsOf(layer),
    transactions: (options) => drizzleTransactions('CLIENT', options),
    query: async (sql, handle) => await on(handle).execute(sql),
    transaction: (work, handle, isolation = 'read committed') =>
      on(handle).transaction(work, { isolationLevel: isolation as never }),
  };
}
