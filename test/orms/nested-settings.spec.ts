/** In these layers, a nested transaction is a plain savepoint. PostgreSQL undoes its local settings only with a rollback. */
import { MikroORM } from '@mikro-orm/core';
import { TransactionHost } from '@nestjs-cls/transactional';
import type { NodePgDatabase } from 'drizzle-orm/node-postgres';
import type { Knex } from 'knex';
import { sql, type Kysely } from 'kysely';
import { LockService } from 'nestjs-distributed-lock';
import { clsTransactions } from 'nestjs-distributed-lock/cls';
import { mikroOrmTransactions } from 'nestjs-distributed-lock/mikro-orm';
import { sequelizeTransactions } from 'nestjs-distributed-lock/sequelize';
import { QueryTypes, Sequelize } from 'sequelize';
import { rowsOf } from '../../libs/lock/src/sql/rows';
import { FencedMemory } from '../../libs/lock/src/testing/layer-contract/layer-bench';
import { compileWithHost } from '../support/cls/application';
import { DATA_LAYERS } from '../support/cls/data-layers';
import { startWithOrm } from '../support/orms/orm-application';
import { mikroOrmOptions, openSequelize } from '../support/orms/orms';
import type { PrismaClient } from '../support/prisma/generated/prisma/client';
import { sharedPostgres } from '../support/servers/shared-server';
import { LockBench } from '../support/typeorm/lock-bench';

const SET = "SELECT set_config('app.tenant', 'a', true)";
const READ = "SELECT coalesce(current_setting('app.tenant', true), '') AS tenant";
const SAFE = {
  withoutLock: '',
  inCall: 'refused',
  afterNestedCall: 'refused',
  caught: 'refused',
  setAgain: 'b',
  same: 'a',
  afterCall: '',
};

const bench = new LockBench();
beforeAll(() => bench.open(sharedPostgres));
beforeEach(() => bench.dataSource.query('DELETE FROM distributed_lock'));
afterAll(() => bench.close());

async function tenants(
  locks: LockService,
  set: () => Promise<unknown>,
  query: (text: string) => Promise<unknown>,
) {
  const read = async () => rowsOf(await query(READ))[0]['tenant'];
  const call = (work: () => Promise<unknown>, key = 'stock') => locks.run(key, work, { transaction: true });
  const outcome = (work: () => Promise<unknown>) =>
    call(work).catch((error: Error) =>
      error.message.includes('has changed app.tenant') ? 'refused' : error,
    );
  const send = async (text: string) => await query(text);
  return {
    withoutLock: await set().then(read),
    inCall: await outcome(() => set().then(read)),
    afterNestedCall: await outcome(() => call(() => send(SET), 'inner').then(read)),
    caught: await outcome(() =>
      set()
        .then(read)
        .catch(() => 'went on'),
    ),
    setAgain: await outcome(() =>
      set()
        .then(() => send(SET.replace("'a'", "'b'")))
        .then(read),
    ),
    same: await outcome(() => send(SET).then(set).then(read)),
    afterCall: await read(),
  };
}

describe('a query is refused after a nested transaction or call has left another tenant', () => {
  it('with Sequelize', async () => {
    const sequelize = openSequelize(bench.server.url);
    const providers = [{ provide: Sequelize, useValue: sequelize }];
    const app = await startWithOrm({ transactions: sequelizeTransactions() }, { providers });
    const seen = await tenants(
      app.locks,
      () => sequelize.transaction((transaction) => sequelize.query(SET, { transaction })),
      (text) => sequelize.query(text, { type: QueryTypes.SELECT }),
    ).finally(() => app.module.close().then(() => sequelize.close()));
    expect(seen).toEqual(SAFE);
  });

  it('with MikroORM', async () => {
    const orm = await MikroORM.init(mikroOrmOptions(bench.server.url));
    const providers = [{ provide: MikroORM, useValue: orm }];
    const app = await startWithOrm({ transactions: mikroOrmTransactions() }, { providers });
    const execute = (em: unknown, text: string) =>
      (em as { execute(text: string): Promise<unknown> }).execute(text);
    const seen = await tenants(
      app.locks,
      () => orm.em.transactional((em) => execute(em, SET)),
      (text) => execute(orm.em, text),
    ).finally(() => app.module.close().then(() => orm.close()));
    expect(seen).toEqual(SAFE);
  });

  it.each<[keyof typeof DATA_LAYERS, (tx: never, text: string) => Promise<unknown>]>([
    ['Knex', (tx: Knex, text) => tx.raw(text)],
    ['Kysely', (tx: Kysely<object>, text) => sql.raw(text).execute(tx)],
    ['Prisma', (tx: PrismaClient, text) => tx.$queryRawUnsafe(text)],
    ['Drizzle', (tx: NodePgDatabase, text) => tx.execute(text)],
  ])('with clsTransactions() and %s', async (name, query) => {
    const layer = DATA_LAYERS[name](bench.server.url);
    const app = await compileWithHost(layer, {
      strategy: () => new FencedMemory(),
      transactions: clsTransactions(),
    });
    const host = (await app.init()).get<TransactionHost>(TransactionHost);
    const seen = await tenants(
      app.get(LockService),
      () => host.withTransaction(async () => await query(host.tx, SET)),
      (text) => query(host.tx, text),
    ).finally(() => app.close().then(() => layer.close()));
    expect(seen).toEqual(SAFE);
  });
});
