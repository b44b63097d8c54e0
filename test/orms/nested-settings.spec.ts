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
const STAYS = { withoutLock: '', inCall: 'a', afterCall: '' };

const bench = new LockBench();
beforeAll(() => bench.open(sharedPostgres));
beforeEach(() => bench.dataSource.query('DELETE FROM distributed_lock'));
afterAll(() => bench.close());

async function tenants(locks: LockService, set: () => Promise<unknown>, query: () => Promise<unknown>) {
  const read = async () => rowsOf(await query())[0]['tenant'];
  return {
    withoutLock: await set().then(read),
    inCall: await locks.run('stock', () => set().then(read), { transaction: true }),
    afterCall: await read(),
  };
}

describe('the tenant of a successful nested transaction stays for the rest of the call', () => {
  it('with Sequelize', async () => {
    const sequelize = openSequelize(bench.server.url);
    const providers = [{ provide: Sequelize, useValue: sequelize }];
    const app = await startWithOrm({ transactions: sequelizeTransactions() }, { providers });
    const seen = await tenants(
      app.locks,
      () => sequelize.transaction((transaction) => sequelize.query(SET, { transaction })),
      () => sequelize.query(READ, { type: QueryTypes.SELECT }),
    ).finally(() => app.module.close().then(() => sequelize.close()));
    expect(seen).toEqual(STAYS);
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
      () => execute(orm.em, READ),
    ).finally(() => app.module.close().then(() => orm.close()));
    expect(seen).toEqual(STAYS);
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
      () => query(host.tx, READ),
    ).finally(() => app.close().then(() => layer.close()));
    expect(seen).toEqual(STAYS);
  });
});
