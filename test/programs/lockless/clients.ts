import { Module, type ModuleMetadata } from '@nestjs/common';
import { Test } from '@nestjs/testing';
import {
  ClsPluginTransactional,
  Propagation,
  TransactionHost,
  type TransactionalAdapter,
} from '@nestjs-cls/transactional';
import { ClsModule } from 'nestjs-cls';
import { LockModule, memoryLock } from 'nestjs-distributed-lock';
import { clsTransactions } from 'nestjs-distributed-lock/cls';
import { typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource, type EntityManager } from 'typeorm';
import { INJECTED, isInjected, type InjectedName } from '../../support/orms/injected-clients';
import { isOrm, ORMS } from '../../support/orms/orms';
import { openDataSource } from '../../support/typeorm/lock-data-source';
import { LAYERS, RAW_QUERIES, type Setup } from '../applications';
import { recordOf } from '../../../libs/lock/src/data-layers/typeorm/internals/data-source-record';

type Work = (handle: unknown) => Promise<void>;

/** How a program nests transactions: by the client's own method, or by `Propagation.Nested`. Knex hangs if they are mixed. */
export type Nesting = 'client' | 'host';

/** A data layer in an application that takes no lock. */
export interface Client {
  transaction(work: Work): Promise<unknown>;
  nest(handle: unknown, by: Nesting, work: Work): Promise<unknown>;
  /** @param isObject - for TypeORM: whether it gets the query object of the driver in place of a text */
  query(handle: unknown, sql: string, isObject?: boolean): Promise<unknown>;
  /** Parallel nested transactions of bare TypeORM can leave a transaction open. */
  reset?(): Promise<unknown>;
  close(): Promise<unknown>;
}

/** @param hasLibrary - whether the application imports `LockModule`, with `transactions` */
export function openClient(name: Setup['client'], url: string, hasLibrary: boolean): Promise<Client> {
  if (isOrm(name) || isInjected(name)) return openOrm(name, url, hasLibrary);
  return name === 'TypeORM' ? openTypeorm(url, hasLibrary) : openHost(name, url, hasLibrary);
}

async function start(metadata: ModuleMetadata) {
  return (await Test.createTestingModule(metadata).compile()).init();
}

async function openTypeorm(url: string, hasLibrary: boolean): Promise<Client> {
  const dataSource = await openDataSource(url, { poolSize: 1 });
  // Otherwise the application beside it would patch the yardstick.
  recordOf(dataSource as never).isSwitchedOff = !hasLibrary;
  const module = await start({
    imports: hasLibrary
      ? [LockModule.forRoot({ strategy: memoryLock(), transactions: typeormTransactions() })]
      : [],
    providers: [{ provide: DataSource, useValue: dataSource }],
  });
  const objectOf = (sql: string) =>
    (url.startsWith('postgres') ? { text: sql, values: [] } : { sql }) as unknown as string;
  return {
    transaction: (work) => dataSource.transaction(work),
    nest: (handle, _by, work) => (handle as EntityManager).transaction(work),
    query: (handle, sql, isObject) =>
      (handle as EntityManager).query(isObject === true ? objectOf(sql) : sql),
    reset: () => dataSource.query('ROLLBACK'),
    close: () => module.close().then(() => dataSource.destroy()),
  };
}

async function openOrm(
  name: keyof typeof ORMS | InjectedName,
  url: string,
  hasLibrary: boolean,
): Promise<Client> {
  const orm = await { ...ORMS, ...INJECTED }[name](url);
  const imports = hasLibrary
    ? [LockModule.forRoot({ strategy: memoryLock(), transactions: orm.transactions() })]
    : [];
  const module = await start({ imports, providers: [orm.provider] });
  return {
    transaction: (work) => orm.transaction(work),
    nest: (handle, _by, work) => orm.transaction(work, handle),
    query: (handle, sql) => orm.query(sql, handle),
    close: () => module.close().then(() => orm.close()),
  };
}

async function openHost(name: keyof typeof LAYERS, url: string, hasLibrary: boolean): Promise<Client> {
  const layer = LAYERS[name](url);
  @Module({ providers: [{ provide: 'CLIENT', useValue: layer.client }], exports: ['CLIENT'] })
  class ClientModule {}
  const plugins = [new ClsPluginTransactional({ imports: [ClientModule], adapter: layer.adapter })];
  const locks = hasLibrary
    ? [LockModule.forRoot({ strategy: memoryLock(), transactions: clsTransactions() })]
    : [];
  const module = await start({ imports: [ClsModule.forRoot({ plugins }), ...locks] });
  const host = module.get<TransactionHost<TransactionalAdapter<unknown, unknown, object>>>(TransactionHost);
  const method = name === 'Prisma' ? '$transaction' : 'transaction';
  return {
    transaction: (work) =>
      host.withTransaction(name === 'Prisma' ? { timeout: 60_000, maxWait: 60_000 } : {}, () =>
        work(host.tx),
      ),
    nest: (handle, by, work) =>
      // Kysely has no nested transaction around a callback.
      by === 'host' || name.startsWith('Kysely')
        ? host.withTransaction(Propagation.Nested, () => work(host.tx))
        : (handle as Record<string, (work: Work) => Promise<unknown>>)[method](work),
    query: async (handle, sql): Promise<unknown> => RAW_QUERIES[name](handle as never, sql),
    close: () => module.close().then(() => layer.close()),
  };
}
