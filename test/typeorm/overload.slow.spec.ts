/** In a rush, a hot key gets its share of the pool, and a healthy database is not called unavailable. */
import { setImmediate as nextTurn, setTimeout as sleep } from 'node:timers/promises';
import { Logger } from '@nestjs/common';
import { DistributedLock, LockBusyError } from 'nestjs-distributed-lock';
import type { DataSource } from 'typeorm';
import { MemoryLockStrategy } from '../../libs/lock/src/stores/memory/memory-lock.strategy';
import { eventually } from '../support/eventually';
import { describeOnDatabases, outcome, lockRequest } from '../support/typeorm/lock-bench';
import { Stock } from '../support/typeorm/stock.entity';
import { closeApplications, gate, startCalls, times } from './tenants/application';

// A second would be an upper time. `call-wait-limit.spec.ts` checks the real one.
jest.mock('../../libs/lock/src/contracts/lock-strategy', () => ({
  ...jest.requireActual<object>('../../libs/lock/src/contracts/lock-strategy'),
  MIN_RESPONSE_TIME_MS: 60_000,
}));

const nothing = () => Promise.resolve();

describeOnDatabases('an overload', (bench, isPostgres) => {
  const ends: (() => Promise<unknown>)[] = [];

  beforeAll(() => bench.dataSource.manager.insert(Stock, { id: 1, sku: 'chair', quantity: 0 }));

  /** Starts work that lasts until the returned function is called, or the test ends. */
  async function keep(start: (work: () => Promise<void>) => Promise<unknown>) {
    const [begun, over] = [gate(), gate()];
    const running = start(() => (begun.open(), over.opened));
    const end = () => (over.open(), running);
    ends.push(end);
    await Promise.race([begun.opened, running]);
    return end;
  }

  const occupy = (source: DataSource, count: number) =>
    times(count, () => keep((work) => source.transaction(work)));

  describe('of the pool', () => {
    afterEach(async () => {
      jest.restoreAllMocks();
      await Promise.allSettled(ends.splice(0).map((end) => end()));
      await closeApplications();
    });

    /** A full pool of four. Calls of other keys have some of its connections, and one is free once `drain` is called. */
    async function startRush(otherCalls = 0) {
      const source = await bench.openDataSource({ poolSize: 4 });
      const order: string[] = [];
      class Shop {
        @DistributedLock('hot', { transaction: true, batch: 10, waitTime: 60_000 })
        async sell(names: string[]) {
          order.push(...names);
          return names;
        }
      }
      const shop = new Shop();
      const call = await startCalls(source, undefined, 60_000, { provide: Shop, useValue: shop });
      await call('warm', nothing);
      await times(otherCalls, (index) => keep((work) => call(`other:${index}`, work)));
      const [freeOne] = await occupy(source, 4 - otherCalls);
      const unlock = await keep((work) => call('hot', work, { transaction: false }));
      const all: Promise<unknown>[] = [];
      const drain = async (...arrivals: string[]) => {
        for (const name of arrivals) {
          const note = async () => void order.push(name);
          if (name.startsWith('query')) all.push(source.transaction(note));
          else all.push(name.startsWith('call') ? call('hot', note) : shop.sell([name]));
          await nextTurn();
        }
        await unlock();
        await sleep(1);
        await freeOne();
        await Promise.all(all);
        return order;
      };
      return { source, call, drain };
    }

    it('lets holders pass later queries, one holder per query', async () => {
      const { drain } = await startRush();
      const order = await drain('query 1', 'call 1', 'call 2', 'query 2', 'query 3', 'query 4');
      expect(order).toEqual(['query 1', 'call 1', 'query 2', 'call 2', 'query 3', 'query 4']);
    });

    it('lets only one of several keys pass the same query', async () => {
      const { source, call, drain } = await startRush();
      const order: string[] = [];
      const unlocks = await times(2, (index) =>
        keep((work) => call(`key:${index}`, work, { transaction: false })),
      );
      const calls = times(2, (index) => call(`key:${index}`, async () => order.push('call')));
      await nextTurn();
      const queries = times(2, () => source.transaction(async () => order.push('query')));
      await nextTurn();
      for (const unlock of unlocks) await unlock();
      await Promise.all([drain(), calls, queries]);
      expect(order).toEqual(['call', 'query', 'call', 'query']);
    });

    it('lets no holder pass while calls have half of the pool', async () => {
      const { drain } = await startRush(2);
      expect(await drain('call', 'query')).toEqual(['query', 'call']);
    });

    it('lets no member of a batch pass an earlier query', async () => {
      const { drain } = await startRush();
      expect(await drain('member 1', 'query', 'member 2')).toEqual(['query', 'member 1', 'member 2']);
    });

    it('lets no holder pass a write that was begun just before its call', async () => {
      const { source, call, drain } = await startRush();
      const [, seen] = await Promise.all([
        source.manager.update(Stock, { id: 1 }, { quantity: 7 }),
        call('hot', () => source.manager.findOneByOrFail(Stock, { id: 1 })),
        nextTurn().then(() => drain()),
      ]);
      expect(seen.quantity).toBe(7);
    });

    it.each([
      ['another store', 0, undefined],
      ['another store', 1, undefined],
      ['typeormLock()', 0, { maxConnections: 3 }],
    ])('lets no call of %s pass an earlier one, with %i idle connections', async (_, idle, lock) => {
      const source = await bench.openDataSource({ poolSize: 5 });
      const call = await startCalls(source, lock);
      await call('warm', nothing);
      const [freeOne] = await occupy(source, 5);
      const hold = (index: number) => keep((work) => call(`key:${index}`, work, { transaction: false }));
      const unlocks = lock === undefined ? await times(4, hold) : [];
      if (idle > 0) await freeOne();
      const order: number[] = [];
      const calls = times(4, (index) => call(`key:${index}`, async () => order.push(index)));
      await nextTurn();
      await Promise.all(unlocks.slice(0, 2).map((unlock) => unlock()));
      await nextTurn();
      await Promise.all([...unlocks.map((unlock) => unlock()), freeOne(), calls]);
      expect(order).toEqual([0, 1, 2, 3]);
    });

    it.each([
      ['the reserve', undefined],
      ['maxConnections', { maxConnections: 2 }],
    ])('gives a hot key its turns among later keys that wait for %s', async (_, lock) => {
      const call = await startCalls(await bench.openDataSource({ poolSize: 3 }), lock);
      await keep((work) => call('long', work));
      const unlock = await keep((work) => call('hot', work));
      const order: string[] = [];
      const all: Promise<unknown>[] = [];
      for (const key of ['hot', 'hot', 'a', 'b', 'c', 'd', 'e']) {
        all.push(call(key, async () => order.push(key)));
        await nextTurn();
      }
      await Promise.all([unlock(), ...all]);
      expect(order.join(' ')).toMatch(/^(a b )?hot . hot( .)+$/);
      expect(order.filter((key) => key !== 'hot')).toEqual(['a', 'b', 'c', 'd', 'e']);
    });

    if (!isPostgres) return;

    it.each([
      ['other queries', undefined, 'waiting for a connection of the pool'],
      ['other keys', { maxConnections: 1 }, 'raise maxConnections'],
    ])('by %s is named in the warning of a long wait', async (_, lock, advice) => {
      const source = await bench.openDataSource({ poolSize: 2 });
      const call = await startCalls(source, lock);
      await call('warm', nothing);
      const warn = jest.spyOn(Logger.prototype, 'warn').mockImplementation();
      await (lock === undefined ? occupy(source, 2) : keep((work) => call('other', work)));
      const calls = times(3, () => outcome(call('hot', nothing, { waitTime: 4_000 })));
      ends.push(() => calls);
      const warning = () => warn.mock.calls.map(String).find((text) => text.includes('has waited'));
      await eventually('a wait is logged', () => warning() !== undefined);
      expect(warning()).toContain(advice);
      expect(warning()).not.toMatch(/batch|lower waitTime/);
    });
  });

  if (!isPostgres) return;

  describe('of one key', () => {
    afterEach(async () => {
      await Promise.allSettled(ends.splice(0).map((end) => end()));
      await closeApplications();
    });

    it('is no outage if waitTime ends while the next call connects', async () => {
      const source = await bench.openDataSource();
      const strategy = bench.strategy({ connectTimeout: 50 }, source);
      const holder = await strategy.acquire(lockRequest('hot', { waitTime: 60_000 }));
      const obtain = source.driver.obtainMasterConnection.bind(source.driver);
      jest
        .spyOn(source.driver, 'obtainMasterConnection')
        .mockImplementationOnce(() => sleep(600).then(obtain));
      const calls = times(2, () => outcome(strategy.acquire(lockRequest('hot', { waitTime: 300 }))));
      // A commit passes the key on at once. A rollback would need its answer within that waitTime.
      await holder.transaction?.commit();
      await holder.release();
      expect(await calls).toEqual(['fine', 'LOCK_BUSY']);
    });

    it('is no outage if the remainder of a wait is too short to connect', async () => {
      const source = await bench.openDataSource();
      const strategy = bench.strategy({ connectTimeout: 50 }, source);
      await (await strategy.acquire(lockRequest('warm', { waitTime: 60_000 }))).release();
      const obtain = source.driver.obtainMasterConnection.bind(source.driver);
      jest.spyOn(source.driver, 'obtainMasterConnection').mockImplementation(() => sleep(200).then(obtain));
      const rest = { ...lockRequest('last', { waitTime: 10 }), isRestOfWait: true };
      expect(await outcome(strategy.acquire(rest))).toBe('fine');
    });

    it('leaves a remainder to a call that has waited behind a parallel one of its transaction', async () => {
      const acquire = jest.spyOn(MemoryLockStrategy.prototype, 'acquire');
      const call = await startCalls(await bench.openDataSource());
      await call('cart', () => {
        acquire.mockClear().mockImplementationOnce(async ({ key }) => {
          await sleep(20);
          throw new LockBusyError({ key, waited: 20 });
        });
        return times(2, () => outcome(call('hot', nothing)));
      });
      expect(acquire.mock.calls.map(([request]) => request.isRestOfWait)).toEqual([undefined, true]);
    });

    it.each(['alone', 'in a transaction', 'after a hook'])(
      'is no outage if its row keeps changing hands, %s',
      async (way) => {
        const source = await bench.openDataSource();
        if (way === 'after a hook') source.subscribers.push({ afterTransactionStart: nothing });
        const call = await startCalls(source, { resources: { stock: Stock } });
        await call('stock:1', nothing);
        const lockRow = () =>
          keep((work) =>
            bench.dataSource.transaction(async (manager) => {
              await manager.findOne(Stock, { where: { id: 1 }, lock: { mode: 'pessimistic_read' } });
              await work();
            }),
          );
        // PostgreSQL waits for each of these in turn, with a new lock_timeout.
        const holders = [];
        while (holders.length < 8) holders.push(await lockRow());
        const sell = () => outcome(call('stock:1', nothing, { waitTime: 1_000 }));
        const sale =
          way === 'in a transaction'
            ? source.transaction((manager) => sell().finally(() => manager.count(Stock)))
            : sell();
        for (const end of holders) if ((await Promise.race([sale, sleep(800)])) === undefined) await end();
        expect(await sale).toBe('LOCK_BUSY');
      },
    );
  });
});
