import { Test } from '@nestjs/testing';
import { TypeOrmModule } from '@nestjs/typeorm';
import * as library from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { metadataOf } from './additions';
import { loaderOf } from './page';

export const PAGE = 'docs/guides/long-work.md';

interface CatalogSync {
  run(pages: string[], announce: (page: string) => Promise<unknown>): Promise<void>;
}

/** The recipe in an application with transactions. `store` is the URL of Redis, or of the database. */
export async function startCatalog(database: string, store: string) {
  if (!database || !store) throw new Error('Name the database and the store.');
  const { providers } = metadataOf(PAGE, loaderOf(PAGE, { 'nestjs-distributed-lock': library }));
  const strategy = store === database ? sqlLock({ url: store }) : redisLock({ url: store });
  const imports = [
    TypeOrmModule.forRoot({ type: 'postgres', url: database, autoLoadEntities: true, synchronize: true }),
    library.LockModule.forRoot({
      strategy,
      transactions: typeormTransactions(),
      defaults: { transaction: true },
    }),
  ];
  const app = await (await Test.createTestingModule({ imports, providers }).compile()).init();
  return { app, locks: app.get(library.LockService), sync: app.get<CatalogSync>(providers[0]) };
}
