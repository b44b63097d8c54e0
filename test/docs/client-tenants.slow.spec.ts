/** The setup for row-level security with Prisma and Drizzle, its limits, and their remedies. */
import type { AsyncLocalStorage } from 'node:async_hooks';
import type { Type } from '@nestjs/common';
import { DistributedLock, outsideLocks, type LockTransactionsFactory } from 'nestjs-distributed-lock';
import { rowsOf } from '../../libs/lock/src/sql/response-rows';
import { INJECTED, injectedOn, type InjectedOrm } from '../support/orms/injected-clients';
import { startWithOrm, type OrmApplication } from '../support/orms/orm-application';
import type { PrismaClient } from '../support/prisma/generated/prisma/client';
import { anyPostgres, LockBench } from '../support/typeorm/lock-bench';
import { blocksOf, loaderOf } from './page';

const PAGE = 'docs/guides/tenants.md';
const PAGES = [PAGE, 'docs/orms/prisma.md'];
const load = loaderOf(PAGES);
const tenant = load('./tenant')['tenant'] as AsyncLocalStorage<string>;

class Batches {
  @DistributedLock('batch:<name>', { transaction: true, batch: 10 })
  async run(name: string, works: ((name: string) => Promise<unknown>)[]): Promise<unknown[]> {
    return Promise.all(works.map((work) => work(name)));
  }
}

const bench = new LockBench();
beforeAll(async () => {
  await bench.open(anyPostgres);
  await bench.dataSource.query(`${blocksOf(PAGE, 'sql')[0]}
    CREATE POLICY bypass ON invoice USING (current_setting('app.bypass', true) = 'on');
    INSERT INTO invoice VALUES ('acme', 1), ('globex', 1);
    CREATE ROLE shop LOGIN PASSWORD 'shop'; GRANT ALL ON invoice, distributed_lock TO shop`);
});
afterAll(() => bench.close());

describe.each(injectedOn(true))('row-level security with %s', (name) => {
  const client = name.includes('Drizzle') ? 'drizzle' : name === 'injected Prisma' ? 'prisma' : 'db';
  let orm: InjectedOrm;
  let app: OrmApplication;

  beforeAll(async () => {
    await bench.dataSource.query('DELETE FROM distributed_lock');
    orm = INJECTED[name](
      Object.assign(new URL(bench.server.url), { username: 'shop', password: 'shop' }).href,
    );
    const instead = {
      './tenant': { tenant },
      './prisma/db': { db: orm.client },
      './prisma.module': load('./prisma.module'),
    };
    const transactions = loaderOf(PAGES, instead)(`./${client}-tenant`)[
      'transactions'
    ] as LockTransactionsFactory;
    const token = { prisma: load('./prisma.module')['PrismaService'] as Type, db: 'DB', drizzle: 'DRIZZLE' }[
      client
    ];
    const providers = [{ provide: token, useValue: orm.client }, Batches];
    app = await startWithOrm({ transactions }, { providers });
  });
  afterAll(() => app.module.close().then(() => orm.close()));

  const locked = <T>(key: string, work: () => Promise<T>) => app.locks.run(key, work, { transaction: true });
  const asAcme = <T>(work: () => Promise<T>) => tenant.run('acme', () => locked('outer', work));
  const seen = async (on?: unknown) =>
    rowsOf(await orm.query('SELECT tenant FROM invoice ORDER BY tenant', on))
      .map((row) => row['tenant'])
      .join();
  const enter = (other: string) => orm.query(`SELECT set_config('app.tenant', '${other}', true)`);

  it('shows each of many callers only its own rows', async () => {
    const names = Array.from({ length: 30 }, (_, index) => ['acme', 'globex', "it's"][index % 3]);
    const calls = names.map((each, index) =>
      tenant.run(each, () => locked(`key:${index % 4}`, seen.bind(null, undefined))),
    );
    expect(await Promise.all(calls)).toEqual(names.map((each) => (each === "it's" ? '' : each)));
  });

  it('gives a nested call the tenant of its own context', async () => {
    const nested = (name: string, work = () => seen()) => tenant.run(name, () => locked(name, work));
    const both = async () => [
      await nested('globex'),
      await nested('globex', () => nested('acme')),
      await seen(),
    ];
    expect(await asAcme(both)).toEqual(['globex', 'acme', 'acme']);
  });

  it('refuses the query after a nested call that leaves another tenant', async () => {
    const nested = () => locked('inner', () => enter('globex'));
    await expect(asAcme(() => nested().then(() => seen()))).rejects.toThrow('has changed app.tenant');
    expect(await asAcme(() => orm.transaction(nested).then(() => seen()))).toBe('acme');
  });

  it('gives a batch only the tenant that its method sets', async () => {
    const work = async (own: string) => [
      await seen(),
      await enter(own).then(() => locked('inner', () => seen())),
    ];
    expect(await tenant.run('acme', () => app.module.get(Batches).run('acme', [work]))).toEqual([
      ['', 'acme'],
    ]);
  });

  if (client === 'prisma') {
    it('ends an extension’s bypass only in outsideLocks()', async () => {
      const prisma = orm.client as PrismaClient;
      const bypass = () => prisma.$executeRaw`SELECT set_config('app.bypass', 'on', true)`;
      const admin = prisma.$extends({
        query: {
          async $allOperations({ args, query, ...rest }): Promise<unknown> {
            const { transaction } = (rest as unknown as { __internalParams: { transaction?: object } })
              .__internalParams;
            if (transaction === undefined)
              return (await prisma.$transaction([bypass(), query(args) as never]))[1];
            return bypass().then(() => query(args) as unknown);
          },
        },
      });
      expect(await asAcme(async () => [await seen(admin), await seen()])).toEqual([
        'acme,globex',
        'acme,globex',
      ]);
      expect(await asAcme(async () => [await outsideLocks(() => seen(admin)), await seen()])).toEqual([
        'acme,globex',
        'acme',
      ]);
    });
  }
});
