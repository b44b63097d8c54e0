/** The start of the patch of Prisma's adapter. `every-fault/` shows what the patch is for. */
import { PrismaPg } from '@prisma/adapter-pg';
import { prismaTransactions } from 'nestjs-distributed-lock/prisma';
import { Pool } from 'pg';
import { createStock, quantityOf, startWithOrm } from '../support/orms/orm-application';
import { PrismaClient } from '../support/prisma/generated/prisma/client';
import { sharedPostgres } from '../support/servers/shared-server';
import { StatementProxy } from '../support/statement-proxy';
import { LockBench } from '../support/typeorm/lock-bench';

describe('prismaTransactions() on PostgreSQL', () => {
  const bench = new LockBench();
  let proxy: StatementProxy;
  let calls: string[];

  beforeAll(() => bench.open(sharedPostgres));
  afterAll(() => bench.close());
  beforeEach(async () => {
    await createStock(bench);
    proxy = await StatementProxy.open(bench.server.url);
    calls = [];
  });
  afterEach(() => proxy.close().then(() => bench.clear()));

  const ADAPTERS: Record<string, (url: string) => PrismaPg> = {
    'a subclass of the adapter': (url) =>
      new (class extends PrismaPg {
        constructor() {
          super({ connectionString: url, max: 1 });
          calls.push('constructor');
        }

        override connect() {
          calls.push('connect');
          return super.connect();
        }
      })(),
    'a wrapper of the adapter': (url) => {
      calls.push('constructor');
      const inner = new PrismaPg({ connectionString: url, max: 1 });
      return { ...inner, connect: () => (calls.push('connect'), inner.connect()) } as PrismaPg;
    },
    'an adapter with a pool of the application': (url) => {
      calls.push('constructor');
      const pool = new Pool({ connectionString: url, max: 1 }).on('connect', () => calls.push('connect'));
      return new PrismaPg(pool, { disposeExternalPool: true });
    },
  };

  it.each(Object.entries(ADAPTERS))('opens no further connection with %s', async (_, adapterOf) => {
    const client = new PrismaClient({ adapter: adapterOf(proxy.url) });
    const providers = [{ provide: 'CLIENT', useValue: client }];
    const app = await startWithOrm({ transactions: prismaTransactions('CLIENT') }, { providers });
    try {
      const add = async () => client.stock.updateMany({ data: { quantity: { increment: 1 } } });
      await app.locks.run('stock', add, { transaction: true });
      expect([calls, proxy.opened, await quantityOf(bench)]).toEqual([['constructor', 'connect'], 1, 1]);
    } finally {
      await app.module.close().then(() => client.$disconnect());
    }
  });
});
