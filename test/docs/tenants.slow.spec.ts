import type { AsyncLocalStorage } from 'node:async_hooks';
import type { Provider, Type } from '@nestjs/common';
import { Test, type TestingModule } from '@nestjs/testing';
import { LockModule, LockService, type LockStrategyFactory } from 'nestjs-distributed-lock';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { type PostgresServer, startPostgres } from '../support/servers/postgres-server';
import { blocksOf, loaderOf } from './page';

const PAGE = 'docs/guides/tenants.md';
const TENANTS = ['a', 'B', "c's, too"];

describe('the page about tenants', () => {
  const load = loaderOf(PAGE) as (path: string) => Record<string, Type>;
  const tenant = load('./tenant').tenant as unknown as AsyncLocalStorage<string>;
  const cleanUps: (() => Promise<unknown>)[] = [];
  let postgres: PostgresServer;

  beforeAll(async () => (postgres = await startPostgres()));
  afterEach(async () => {
    for (const each of cleanUps.splice(0).reverse()) await each();
  });
  afterAll(() => postgres.stop());

  async function open(url: string, extra = {}) {
    const source = await new DataSource({
      type: 'postgres',
      url,
      synchronize: true,
      poolSize: 4,
      extra,
    }).initialize();
    cleanUps.push(() => source.destroy());
    return source;
  }

  async function serve(source: DataSource, strategy: LockStrategyFactory, ...providers: Provider[]) {
    const app = await Test.createTestingModule({
      imports: [
        LockModule.forRoot({
          strategy,
          transactions: typeormTransactions(),
          defaults: { transaction: true, waitTime: 60_000 },
        }),
      ],
      providers: [{ provide: DataSource, useValue: source }, ...providers],
    }).compile();
    cleanUps.push(() => app.close());
    return app.init();
  }

  async function expectOwnNumbers(
    start: () => Promise<TestingModule>,
    service: Type,
    sources?: Map<string, DataSource>,
  ) {
    const servers = [await start(), await start()].map((app) =>
      app.get<{ add(name: string, db?: DataSource): Promise<number> }>(service),
    );
    const numbers = [1, 2, 3, 4, 5, 6];
    const ofTenant = (name: string) =>
      tenant.run(name, () =>
        Promise.all(numbers.map((each) => servers[each % 2].add(name, sources?.get(name)))),
      );
    expect((await Promise.all(TENANTS.map(ofTenant))).map((each) => each.sort())).toEqual(
      TENANTS.map(() => numbers),
    );
  }

  describe.each([
    ['typeorm', () => typeormLock()],
    ['sql', (url: string) => sqlLock({ url })],
  ])('with %sLock()', (role, strategy) => {
    const { Invoices } = load('./invoices');

    it('numbers each tenant’s invoices under row-level security', async () => {
      const url = await postgres.createDatabase();
      await (await open(url)).query(`CREATE ROLE ${role}_user; GRANT ALL ON SCHEMA public TO ${role}_user`);
      const asUser = () => open(url, { options: `-c role=${role}_user` });
      await (await asUser()).query(blocksOf(PAGE, 'sql')[0]);
      const { TenantRows } = load('./tenant-rows');
      await expectOwnNumbers(
        async () => serve(await asUser(), strategy(url), Invoices, TenantRows),
        Invoices,
      );

      const db = (await serve(await asUser(), strategy(url), TenantRows)).get(DataSource);
      const count = async (on: Pick<DataSource, 'query'>) =>
        (await on.query<[]>('SELECT FROM invoice')).length;
      // As the page warns, only a transaction has a tenant.
      expect(await tenant.run('a', () => Promise.all([count(db), db.transaction(count)]))).toEqual([0, 6]);
    });

    it('numbers them in schemas, which other connections see after the commit', async () => {
      const url = await postgres.createDatabase();
      const { TenantSchemas } = load('./tenant-schemas');
      const start = async () => serve(await open(url), strategy(url), Invoices, TenantSchemas);
      const [app, other] = [await start(), await open(url)];
      for (const name of TENANTS) {
        const create = async () => {
          await app.get(DataSource).query(blocksOf(PAGE, 'sql')[1].replace('acme', `"${name}"`));
          return other.query<[]>('SELECT 1 FROM pg_namespace WHERE nspname = $1', [name]);
        };
        expect(await app.get(LockService).run('tenants', create, { transaction: true })).toEqual([]);
      }
      await expectOwnNumbers(start, Invoices);
    });
  });

  it('numbers them in a database per tenant', async () => {
    const { TenantInvoices } = load('./tenant-databases');
    const sources = new Map<string, DataSource>();
    for (const name of TENANTS) sources.set(name, await open(await postgres.createDatabase()));
    for (const source of sources.values()) await source.query('CREATE TABLE invoice (number int)');
    const { url } = postgres;
    await expectOwnNumbers(
      async () => serve(await open(url), sqlLock({ url }), TenantInvoices),
      TenantInvoices,
      sources,
    );
  });
});
