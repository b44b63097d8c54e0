import { setTimeout as sleep } from 'node:timers/promises';
import { Module } from '@nestjs/common';
import { Test, type TestingModule } from '@nestjs/testing';
import { getDataSourceToken } from '@nestjs/typeorm';
import { ClsPluginTransactional, TransactionHost } from '@nestjs-cls/transactional';
import { ClsModule } from 'nestjs-cls';
import { currentLease, type Lease, LockModule, LockService } from 'nestjs-distributed-lock';
import { clsTransactions } from 'nestjs-distributed-lock/cls';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DATA_LAYERS } from '../support/cls/data-layers';
import { Random } from '../support/random';
import { describeOnDatabases, outcome } from '../support/typeorm/lock-bench';

const FENCED = { transaction: true, waitTime: 60_000 } as const;

/** One server, whose work adds 1 to a quantity. */
interface Shop {
  readonly locks: LockService;
  readonly count: () => Promise<unknown>;
}

describeOnDatabases('sqlLock with transaction: true', (bench, isPostgres) => {
  const endings: (() => Promise<unknown>)[] = [];
  const sql = <T>(text: string, source = bench.dataSource): Promise<T> =>
    source.query(isPostgres ? text : text.replaceAll('"', '`'));
  const quantity = async (source = bench.dataSource): Promise<number> =>
    Number((await sql<{ quantity: number }[]>('SELECT quantity FROM "Stock"', source))[0]?.quantity);

  async function start(
    provider: { provide: unknown; useValue: unknown },
    imports: unknown[],
  ): Promise<TestingModule> {
    @Module({})
    class Provided {}
    const provided = { module: Provided, global: true, providers: [provider], exports: [provider.provide] };
    const app = await Test.createTestingModule({ imports: [provided, ...imports] as never }).compile();
    endings.unshift(() => app.close());
    return app.init();
  }

  const SHOPS: Record<string, () => Promise<Shop>> = {
    async typeormTransactions() {
      const source = await bench.openDataSource({ poolSize: 1 });
      const app = await start({ provide: getDataSourceToken(), useValue: source }, [
        LockModule.forRootAsync({
          useFactory: () => ({
            strategy: sqlLock({ url: bench.server.url }),
            transactions: typeormTransactions(),
          }),
        }),
      ]);
      const count = async () => sql(`UPDATE "Stock" SET quantity = ${(await quantity(source)) + 1}`, source);
      return { locks: app.get(LockService), count };
    },
    async clsTransactions() {
      const layer = DATA_LAYERS.Drizzle(bench.server.url);
      endings.unshift(() => layer.close());
      const { $client: pool } = layer.client as { $client: object };
      const app = await start({ provide: 'CLIENT', useValue: layer.client }, [
        ClsModule.forRoot({ plugins: [new ClsPluginTransactional({ adapter: layer.adapter })] }),
        LockModule.forRoot({ strategy: sqlLock({ pool }), transactions: clsTransactions() }),
      ]);
      return { locks: app.get(LockService), count: () => layer.count(app.get(TransactionHost).tx) };
    },
  };

  beforeAll(() => sql('CREATE TABLE "Stock" (id integer PRIMARY KEY, quantity integer NOT NULL)'));
  beforeEach(() => sql('DELETE FROM "Stock"').then(() => sql('INSERT INTO "Stock" VALUES (1, 0)')));
  afterEach(async () => {
    for (const end of endings.splice(0)) await end();
  });

  describe.each(Object.entries(SHOPS))('and %s', (name, open) => {
    it('loses no update, after a holder whose tokens came from the clock of Redis', async () => {
      const key = `stock:${name}`;
      const fences = [{ key, token: Date.now() * 1_000 }];
      await bench.transactions().run({ fences, signal: new AbortController().signal }, () => sleep(2));
      const { locks, count } = await open();
      await Promise.all(Array.from({ length: 20 }, () => locks.run(key, count, FENCED)));
      expect(await quantity()).toBe(20);
    });

    it('renews while the fence is locked, and keeps a lock out of the rollback', async () => {
      const { locks, count } = await open();
      const work = async (): Promise<void> => {
        await count();
        await currentLease()?.extend(600_000);
        await locks.run(`mail:${name}`, () => undefined, { holdAtLeast: 600_000 });
        throw new Error('sold out');
      };
      expect(await outcome(locks.run('stock:1', work, FENCED))).toBe('sold out');
      const states = [await locks.inspect('stock:1'), await locks.inspect(`mail:${name}`)];
      expect([await quantity(), ...states.map(({ held }) => held)]).toEqual([0, false, true]);
    });

    it('writes nothing after its lock was taken away', async () => {
      const { locks, count } = await open();
      const work = (): Promise<unknown> => count().then(() => locks.forceRelease('stock:1'));
      expect([await outcome(locks.run('stock:1', work, FENCED)), await quantity()]).toEqual(['LOCK_LOST', 0]);
    });
  });

  describe('and a key that a server passes from call to call', () => {
    it('commits the next call after the holder was released by force, and another server has taken the key', async () => {
      const [one, other] = [await SHOPS['typeormTransactions'](), await SHOPS['typeormTransactions']()];
      const rounds = 3;
      for (let round = 0; round < rounds; round += 1) {
        const key = `forced:${round}`;
        const first = await one.locks.acquire(key);
        const second = outcome(one.locks.run(key, one.count, FENCED));
        await other.locks.forceRelease(key, { token: Number(first.token) });
        const third = Promise.withResolvers<void>();
        const sold = other.locks.run(key, () => other.count().then(() => third.resolve()), FENCED);
        await third.promise;
        await Promise.all([first.release(), sold]);
        expect(await second).toBe('fine');
      }
      expect(await quantity()).toBe(2 * rounds);
    });

    it('has one holder at a time, rising tokens and no lost update, with mixed options', async () => {
      const shops = [await SHOPS['typeormTransactions'](), await SHOPS['typeormTransactions']()];
      const random = new Random(7);
      const seen = { calls: 0, passed: 0, commits: 0, overlaps: 0, falls: 0 };
      const outcomes = new Set<string>();
      let holder: Lease | undefined;
      let last = 0;

      async function call({ locks, count }: Shop): Promise<void> {
        const transaction = random.oneIn(3);
        const extra = random.pick([
          ...[{}, {}, {}, {}, { ttl: 120_000 }, { holdAtLeast: 15 }, { waitTime: 0 }, { waitTime: 20 }],
          { signal: AbortSignal.timeout(random.between(0, 120)) },
        ]);
        const work = async (lease: Lease): Promise<void> => {
          const token = Number(lease.tokens.get('hot'));
          seen.calls += 1;
          seen.passed += Number(token === last + 1);
          seen.overlaps += Number(holder !== undefined);
          seen.falls += Number(token <= last);
          [holder, last] = [lease, token];
          await (transaction ? count() : sleep(random.between(0, 2))).finally(() => (holder = undefined));
        };
        const keys = random.oneIn(10) ? ['another', 'hot'] : 'hot';
        const result = await outcome(
          locks.run(keys, work, { ...FENCED, ttl: 60_000, ...extra, transaction }),
        );
        outcomes.add(String(result));
        if (result === 'fine') seen.commits += Number(transaction);
        else await sleep(2);
      }

      const caller = async (shop: Shop): Promise<void> => {
        while (seen.calls < 100 || seen.passed < 10) await call(shop);
      };
      await Promise.all(shops.flatMap((shop) => [shop, shop, shop, shop].map(caller)));
      expect(seen).toMatchObject({ overlaps: 0, falls: 0, commits: await quantity() });
      const timedOut = String(DOMException.TIMEOUT_ERR);
      expect([...outcomes.difference(new Set(['fine', 'LOCK_BUSY', timedOut]))]).toEqual([]);
    });
  });
});
