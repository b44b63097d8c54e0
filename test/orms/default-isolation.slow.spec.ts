/** On MySQL and MariaDB a locked call is READ COMMITTED, so a client's default of SERIALIZABLE has each nested transaction refused. */
import { Propagation, TransactionHost } from '@nestjs-cls/transactional';
import { PrismaMariaDb } from '@prisma/adapter-mariadb';
import { LockService } from 'nestjs-distributed-lock';
import { clsTransactions } from 'nestjs-distributed-lock/cls';
import { prismaTransactions } from 'nestjs-distributed-lock/prisma';
import { sequelizeTransactions } from 'nestjs-distributed-lock/sequelize';
import { Sequelize, Transaction } from 'sequelize';
import { compileWithHost } from '../support/cls/application';
import { DATA_LAYERS } from '../support/cls/data-layers';
import { startWithOrm } from '../support/orms/orm-application';
import { PrismaClient } from '../support/prisma/generated/prisma-mariadb/client';
import { anyMariadb, LockBench } from '../support/typeorm/lock-bench';

type Nested = (options: object) => Promise<unknown>;

let bench: LockBench;
const closers: (() => Promise<unknown>)[] = [];

beforeAll(async () => (bench = await LockBench.open(anyMariadb)));
beforeEach(() => bench.dataSource.query('DELETE FROM distributed_lock'));
afterEach(async () => {
  for (const close of closers.splice(0)) await close();
});
afterAll(() => bench.close());

const work = (): Promise<string> => Promise.resolve('ran');

/** @param levels - SERIALIZABLE and READ COMMITTED in the client's spelling */
async function outcomesOf(locks: LockService, nested: Nested, levels: readonly string[]): Promise<unknown[]> {
  const outcomes: unknown[] = [];
  for (const options of [{}, ...levels.map((isolationLevel) => ({ isolationLevel }))])
    outcomes.push(await locks.run('room', () => nested(options), { transaction: true }).catch(String));
  return outcomes;
}

function naming(option: string): unknown[] {
  return [
    expect.stringContaining(option),
    expect.stringContaining('not begun. Usually you can remove the level'),
    'ran',
  ];
}

describe('a refused transaction names the option that its level comes from', () => {
  it('with Prisma', async () => {
    const transactionOptions = { isolationLevel: 'Serializable' } as const;
    const prisma = new PrismaClient({ adapter: new PrismaMariaDb(bench.server.url), transactionOptions });
    const providers = [{ provide: 'CLIENT', useValue: prisma }];
    const { module, locks } = await startWithOrm(
      { transactions: prismaTransactions('CLIENT') },
      { providers },
    );
    closers.push(() => module.close().then(() => prisma.$disconnect()));
    const nested: Nested = (options) => prisma.$transaction(work, options);
    expect(await outcomesOf(locks, nested, ['Serializable', 'ReadCommitted'])).toEqual(
      naming('transactionOptions'),
    );
  });

  it('with Sequelize', async () => {
    const { SERIALIZABLE, READ_COMMITTED } = Transaction.ISOLATION_LEVELS;
    const url = bench.server.url.replace('mariadb:', 'mysql:');
    const sequelize = new Sequelize(url, { logging: false, isolationLevel: SERIALIZABLE });
    const providers = [{ provide: Sequelize, useValue: sequelize }];
    const { module, locks } = await startWithOrm({ transactions: sequelizeTransactions() }, { providers });
    closers.push(() => module.close().then(() => sequelize.close()));
    const nested: Nested = (options) => sequelize.transaction(options, work);
    expect(await outcomesOf(locks, nested, [SERIALIZABLE, READ_COMMITTED])).toEqual(
      naming('option isolationLevel'),
    );
  });

  it('with nestjs-cls', async () => {
    const layer = DATA_LAYERS.Knex(bench.server.url);
    const adapter = { ...layer.adapter, defaultTxOptions: { isolationLevel: 'serializable' } };
    const module = await (
      await compileWithHost({ ...layer, adapter }, { transactions: clsTransactions() })
    ).init();
    closers.push(() => module.close().then(() => layer.close()));
    const nested: Nested = (options) =>
      module.get(TransactionHost).withTransaction(Propagation.Nested, options as never, work);
    const outcomes = await outcomesOf(module.get(LockService), nested, ['serializable', 'read committed']);
    expect(outcomes).toEqual(naming('defaultTxOptions'));
  });
});
