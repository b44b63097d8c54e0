import { AsyncLocalStorage } from 'node:async_hooks';
import { getEventListeners } from 'node:events';
import { setImmediate as nextTurn, setTimeout as sleep } from 'node:timers/promises';
import { Injectable, Logger, Scope, type Provider } from '@nestjs/common';
import { Test, type TestingModule } from '@nestjs/testing';
import { ObjectId } from 'bson';
import {
  afterCommit,
  currentLease,
  DistributedLock,
  LockBusyError,
  LockEvents,
  LockLostError,
  LockService,
  outsideLocks,
  type LockInstrumentation,
  type Settings,
} from 'nestjs-distributed-lock';
import {
  LockTestingModule,
  TestLocks,
  withoutLocks,
  type LockTestingOptions,
} from 'nestjs-distributed-lock/testing';
import { eventually } from 'test/support/eventually';
import { withWaitSignal } from '../../context/request-abort-signal.js';
import { LockRuntime } from '../../runtime/lock-runtime.js';

type Work = (items: string[], id: unknown) => unknown;
type Options = Settings<NonNullable<Parameters<typeof DistributedLock>[1]>>;

const upper = (items: string[]) => items.map((item) => item.toUpperCase());
const codes = async (calls: Promise<unknown>[]) =>
  (await Promise.allSettled(calls)).map((each) =>
    each.status === 'fulfilled'
      ? each.value
      : ((each.reason as { code?: string }).code ?? String(each.reason)),
  );

function shopWith(
  options: Options,
  work: Work = upper,
  key: Parameters<typeof DistributedLock>[0] = 'stock:1',
) {
  @Injectable()
  class Shop {
    readonly runs: string[] = [];

    @DistributedLock(key as string, { batch: 100, waitTime: 60_000, ...(options as object) })
    async sell(id: unknown, items: string[]): Promise<string[]> {
      this.runs.push(items.join(''));
      return (await work(items, id)) as string[];
    }
  }
  return Shop;
}

describe('a method with batch', () => {
  let module: TestingModule | undefined;
  let locks: LockService;
  let store: TestLocks;
  let warn: jest.SpyInstance;

  beforeEach(() => (warn = jest.spyOn(Logger.prototype, 'warn').mockImplementation()));
  afterEach(async () => {
    await module?.close();
    module = undefined;
    warn.mockRestore();
  });

  async function start(provider: Provider, options: LockTestingOptions = {}) {
    const imports = [LockTestingModule.forTest(options)];
    module = await (await Test.createTestingModule({ imports, providers: [provider] }).compile()).init();
    [locks, store] = [module.get(LockService), module.get(TestLocks)];
    return module;
  }

  async function open(...request: Parameters<typeof shopWith>) {
    const Shop = shopWith(...request);
    return (await start(Shop)).get(Shop);
  }

  const hangingUp = <T>({ signal }: AbortController, call: () => T) => withWaitSignal(() => signal, call);

  describe('joins', () => {
    it('waiting calls in order, and gives each its own results', async () => {
      const shop = await open({ batch: '3' });
      const lease = await locks.acquire('stock:1');
      const calls = [];
      for (const items of ['a', 'bc', '', 'd', 'efghi', 'j']) {
        calls.push(shop.sell(1, [...items]));
        await nextTurn();
      }
      await lease.release();
      expect((await Promise.all(calls)).map((results) => results.join(''))).toEqual([
        'A',
        'BC',
        '',
        'D',
        'EFGHI',
        'J',
      ]);
      expect(shop.runs).toEqual(['abc', 'd', 'efghi', 'j']);
    });

    it('nothing for a lone call, and uses no timer', async () => {
      const shop = await open({});
      jest.useFakeTimers();
      await expect(shop.sell(1, ['a']).finally(() => jest.useRealTimers())).resolves.toEqual(['A']);
    });

    it('only calls with the same other arguments', async () => {
      const shop = await open({}, (items, id) => items.map(() => id));
      const ids = [1, '1', 1, new Date(0), new Date(0)];
      const results = await Promise.all(ids.map((id, index) => shop.sell(id, [String(index)])));
      results.forEach(([id], index) => expect(id).toBe(ids[index]));
      expect(shop.runs).toEqual(['02', '1', '3', '4']);
    });

    it('calls with equal ObjectIds', async () => {
      const shop = await open({}, (items, id) => items.map(() => id), 'stock:<id>');
      const [one, other] = [new ObjectId(), new ObjectId()];
      const ids = [one, other, new ObjectId(one.toHexString()), one.toHexString()];
      const results = await Promise.all(ids.map((id, index) => shop.sell(id, [String(index)])));
      expect(results.flat()).toEqual(ids);
      expect(shop.runs.toSorted()).toEqual(['02', '1', '3']);
    });

    it('no calls with fresh objects', async () => {
      const shop = await open({});
      await Promise.all(Array.from({ length: 30 }, () => shop.sell({ id: 1 }, ['a'])));
      expect(shop.runs).toHaveLength(30);
    });

    it('only calls with the same keys, where those depend on the list', async () => {
      const key = (_id: unknown, items: string[]) => items.map((item) => `stock:${item}`);
      const shop = await open({}, (items) => items.map(() => currentLease()?.keys.join()), key);
      const results = await Promise.all(['ab', 'a', 'bab'].map((items) => shop.sell(1, [...items])));
      expect(results.map(([keys]) => keys)).toEqual(['stock:a,stock:b', 'stock:a', 'stock:a,stock:b']);
      expect(shop.runs.sort()).toEqual(['a', 'abbab']);
    });

    it('a list as it was at the call, and leaves it alone', async () => {
      const shop = await open({}, (items) => upper(items.splice(0)));
      const list = ['a'];
      const selling = shop.sell(1, list);
      list.push('b');
      expect([await selling, list]).toEqual([['A'], ['a', 'b']]);
    });

    it('no call inside another lock, which runs alone and in its context', async () => {
      const shop = await open({}, (items) => items.map(() => currentLease('order:1')?.key));
      const inside = locks.run('order:1', () =>
        Promise.all([shop.sell(1, ['a']), shop.sell(1, ['b']), outsideLocks(() => shop.sell(1, ['c']))]),
      );
      expect(await inside).toEqual([['order:1'], ['order:1'], [undefined]]);
      expect(shop.runs.sort()).toEqual(['a', 'b', 'c']);
    });

    it('no call that the method makes itself', async () => {
      const shop: InstanceType<ReturnType<typeof shopWith>> = await open({}, (items) =>
        items.length > 1
          ? Promise.all(items.map(async (item) => (await shop.sell(1, [item]))[0]))
          : upper(items),
      );
      expect(await Promise.all([shop.sell(1, ['a']), shop.sell(1, ['b'])])).toEqual([['A'], ['B']]);
      expect(shop.runs).toEqual(['ab', 'a', 'b']);
    });

    it.each([{ limit: 2 }, { shared: true }])('calls into runs side by side with %j', async (options) => {
      const shop: InstanceType<ReturnType<typeof shopWith>> = await open(
        { ...options, batch: 2 },
        async (items) => {
          await eventually('both run', () => shop.runs.length === 2);
          return items;
        },
      );
      await Promise.all([...'abcd'].map((item) => shop.sell(1, [item])));
      expect(shop.runs).toEqual(['ab', 'cd']);
    });
  });

  describe('fails all calls of a run once', () => {
    it('with the error of the method, also if that is a busy lock', async () => {
      const error = new LockBusyError({ key: 'order:1', waited: 0 });
      const shop = await open({ whenBusy: () => [] }, () => Promise.reject(error));
      const outcomes = await Promise.allSettled([shop.sell(1, ['a']), shop.sell(1, ['b'])]);
      expect(outcomes).toEqual(Array(2).fill({ status: 'rejected', reason: error }));
      expect(shop.runs).toEqual(['ab']);
    });

    it.each<[string, Work]>([
      ['returned 1 results for 2 items', () => ['A']],
      ['returned 3 results for 2 items', (items) => (items.push('c'), items)],
      ['returned undefined for 2 items', () => undefined],
      ['returned a value of type string for 2 items', () => 'AB'],
      ['changed the order of its list', (items) => upper(items.sort())],
    ])('if it %s', async (message, work) => {
      const shop = await open({}, work);
      const calls = [shop.sell(1, ['b']), shop.sell(1, ['a'])];
      await Promise.all(calls.map((call) => expect(call).rejects.toThrow(message)));
      await expect(withoutLocks(shop).sell(1, ['b', 'a'])).rejects.toThrow(message);
    });

    it('with their own results if the lock was lost', async () => {
      const shop = await open({}, (items) => store.makeLost('stock:1').then(() => upper(items)));
      const calls = [shop.sell(1, ['a']), shop.sell(1, ['b', 'c'])];
      const errors = await Promise.all(calls.map((call) => call.catch((error: unknown) => error)));
      expect(errors).toMatchObject([
        { code: 'LOCK_LOST', result: ['A'], cause: { result: undefined } },
        { code: 'LOCK_LOST', result: ['B', 'C'] },
      ]);
    });

    it('without the result of a nested call that lost its lock', async () => {
      const shop = await open({}, (result) => Promise.reject(new LockLostError('expired', { result })));
      const calls = [shop.sell(1, ['a']), shop.sell(1, ['b'])];
      const lost = { code: 'LOCK_LOST', result: undefined };
      await Promise.all(calls.map((call) => expect(call).rejects.toMatchObject(lost)));
    });
  });

  describe('lets each call give up', () => {
    it('by its signal, and keeps the position for the others', async () => {
      const shop = await open({});
      const lease = await locks.acquire('stock:1');
      const [first, second] = [new AbortController(), new AbortController()];
      const calls = [first, second].map((client, index) =>
        hangingUp(client, () => shop.sell(1, [`${index}`])),
      );
      await nextTurn();
      const later = locks.run('stock:1', () => shop.runs.push('later'));
      first.abort('gone');
      await expect(calls[0]).rejects.toBe('gone');
      await lease.release();
      await Promise.all([calls[1], later]);
      expect([shop.runs, getEventListeners(second.signal, 'abort')]).toEqual([['1', 'later'], []]);
    });

    it("and leaves the store's queue with the last one", async () => {
      const shop = await open({});
      const lease = await locks.acquire('stock:1');
      const client = new AbortController();
      const call = hangingUp(client, () => shop.sell(1, ['a']));
      await eventually('it waits', async () => (await locks.inspect('stock:1')).waiters.length === 1);
      client.abort('gone');
      expect(await codes([call, hangingUp(client, () => shop.sell(1, ['b']))])).toEqual(['gone', 'gone']);
      expect((await locks.inspect('stock:1')).waiters).toEqual([]);
      await lease.release();
    });

    it('at any moment before the run, without a trace of holdAtLeast', async () => {
      const shop = await open({ holdAtLeast: 60_000 }, upper, (id: number) => `stock:${id}`);
      const outcomes = new Set<string>();
      for (let steps = 0; steps < 20; steps += 1) {
        const client = new AbortController();
        const call = codes([hangingUp(client, () => shop.sell(steps, [`${steps}`]))]);
        for (let step = 0; step < steps; step += 1) await Promise.resolve();
        client.abort('gone');
        const isSold = (await call)[0] !== 'gone';
        await nextTurn();
        outcomes.add(
          [isSold, shop.runs.includes(`${steps}`), (await locks.inspect(`stock:${steps}`)).held].join(),
        );
      }
      expect([...outcomes]).toEqual(['false,false,false', 'true,true,true']);
    });

    it('after its own waitTime', async () => {
      const shop = await open({ waitTime: 1_000 });
      const lease = await locks.acquire('stock:1');
      jest.useFakeTimers({ doNotFake: ['setImmediate', 'nextTick'] });
      const calls = [];
      try {
        for (const item of 'abcd') {
          calls.push(shop.sell(1, [item]).catch((error: LockBusyError) => Math.round(error.waited)));
          await jest.advanceTimersByTimeAsync(300);
        }
        await jest.advanceTimersByTimeAsync(100);
        await calls[1];
        await jest.advanceTimersByTimeAsync(299);
        await lease.release();
        expect(await Promise.all(calls)).toEqual([1_000, 1_000, ['C'], ['D']]);
      } finally {
        jest.useRealTimers();
      }
      expect(shop.runs).toEqual(['cd']);
    });

    it('with whenBusy, which gets its own arguments and context', async () => {
      const user = new AsyncLocalStorage<string>();
      const whenBusy = (_error: LockBusyError, id: number, items: string[]) => [
        id,
        ...items,
        user.getStore(),
      ];
      const shop = await open({ waitTime: 0, whenBusy, batch: 2 }, (items) => sleep(1, upper(items)));
      const calls = [...'abcd'].map((item) => user.run(`user ${item}`, () => shop.sell(1, [item])));
      expect(await Promise.all(calls)).toEqual([['A'], ['B'], [1, 'c', 'user c'], [1, 'd', 'user d']]);
    });

    it('at once if the test says that the lock is busy or unavailable', async () => {
      const shop = await open({});
      const both = () => codes([shop.sell(1, ['a']), shop.sell(1, ['b'])]);
      store.makeBusy();
      expect(await both()).toEqual(['LOCK_BUSY', 'LOCK_BUSY']);
      store.makeUnavailable();
      expect(await both()).toEqual(['LOCK_UNAVAILABLE', 'LOCK_UNAVAILABLE']);
      expect(shop.runs).toEqual([]);
    });

    it('when the application shuts down, after the running calls', async () => {
      let end!: (outcomes: unknown) => void;
      const ended = new Promise((resolve) => (end = resolve));
      const shop = await open({ batch: 1 }, (items) => ended.then(() => items));
      const running = shop.sell(1, ['a']);
      const first = shop.sell(1, ['b']);
      await nextTurn();
      end(codes([first, shop.sell(1, ['c'])]));
      await module?.close();
      expect([await running, await ended]).toEqual([['a'], ['LOCK_SHUTDOWN', 'LOCK_SHUTDOWN']]);
    });
  });

  describe("runs in no caller's context", () => {
    const user = new AsyncLocalStorage<string>();
    const whoAmI: Work = (items) => items.map(() => user.getStore() ?? 'nobody');

    it('for a lone call too, and returns to that of each caller', async () => {
      const shop = await open({}, whoAmI);
      const as = (name: string) =>
        user.run(name, async () => [...(await shop.sell(1, ['a'])), user.getStore()]);
      expect(await as('ann')).toEqual(['nobody', 'ann']);
      expect(await Promise.all([as('bob'), as('eve')])).toEqual([
        ['nobody', 'bob'],
        ['nobody', 'eve'],
      ]);
    });

    it('nor in that of an earlier run', async () => {
      const shop = await open({ batch: 1 }, (items) =>
        [whoAmI(items, 1), user.enterWith('earlier')].slice(0, 1),
      );
      expect((await Promise.all([...'abc'].map((item) => shop.sell(1, [item])))).flat(2)).toEqual(
        Array(3).fill('nobody'),
      );
    });

    it('nor in that of the request that loaded the library', async () => {
      const seen = await user.run('loader', async () => {
        let loaded!: typeof import('../../../utils/empty-async-context.js');
        jest.isolateModules(() => void (loaded = jest.requireActual('../../../utils/empty-async-context')));
        return new Promise((resolve) => loaded.startInEmptyContext(() => resolve(user.getStore())));
      });
      expect(seen).toBeUndefined();
    });

    it('without its lock too, by the defaults of the module', async () => {
      const Shop = shopWith({ batch: 2 }, whoAmI);
      const shop = (await start(Shop, { defaults: { whenUnavailable: 'run' } })).get(Shop);
      store.makeUnavailable();
      const results = await user.run('ann', () =>
        Promise.all([...'abc'].map((item) => shop.sell(1, [item]))),
      );
      expect([results.flat(), shop.runs]).toEqual([Array(3).fill('nobody'), ['ab', 'c']]);
    });

    it('nor does its afterCommit, which runs once', async () => {
      const seen: unknown[] = [];
      const shop = await open({}, (items) => (afterCommit(() => seen.push(user.getStore())), items));
      await user.run('ann', () => Promise.all([shop.sell(1, ['a']), shop.sell(1, ['b'])]));
      await nextTurn();
      expect(seen).toEqual([undefined]);
    });

    it('but tells events and spans per call, in its context', async () => {
      const told: string[] = [];
      const tell = (what: string) => told.push(`${user.getStore()} ${what}`);
      const instrumentation: LockInstrumentation = {
        wait: (_call, work) => (tell('wait span'), work()),
        hold: (_call, work) => (tell('hold span'), work()),
      };
      const Shop = shopWith({});
      const app = await start(Shop, { instrumentation });
      for (const name of ['waiting', 'acquired', 'released'] as const)
        app.get(LockEvents).on(name, () => tell(name));
      await Promise.all(['ann', 'bob'].map((name) => user.run(name, () => app.get(Shop).sell(1, ['a']))));
      for (const name of ['ann', 'bob']) {
        const all = ['acquired', 'hold span', 'released', 'wait span', 'waiting'].map(
          (what) => `${name} ${what}`,
        );
        expect(told.filter((line) => line.startsWith(name)).sort()).toEqual(all);
      }
      expect(told).toHaveLength(10);
    });
  });

  it('shows every call in the list of locks, and none afterwards', async () => {
    const shop = await open({}, upper, ['stock:1', 'stock:2']);
    const lease = await locks.acquire('stock:1');
    const client = new AbortController();
    const calls = [shop.sell(1, ['a']), shop.sell(1, ['b']), hangingUp(client, () => shop.sell(1, ['c']))];
    await nextTurn();
    expect((await locks.list()).locks.find(({ key }) => key === 'stock:1')?.waiters).toHaveLength(3);
    client.abort('gone');
    await Promise.all([codes(calls), lease.release()]);
    const { waiting, holding } = (module as TestingModule).get(LockRuntime).calls;
    expect([waiting.first, holding.first]).toEqual([undefined, undefined]);
  });

  describe('is refused', () => {
    it.each([0, -1, 1.5, Infinity, NaN, '', 'many', '30s', true, null])('with the size %p', (batch) => {
      expect(() => shopWith({ batch: batch as number })).toThrow(
        /Shop.sell: batch must be .* a whole number from 1/,
      );
    });

    it('if its last parameter is no list', () => {
      const define = () => {
        class Shop {
          @DistributedLock('stock:<id>', { batch: 10 })
          async sell(items: string[], id: number): Promise<string[]> {
            return items.slice(id);
          }
        }
        return Shop;
      };
      expect(define).toThrow('its last parameter must be its list');
    });

    it('if it has no parameter, or only a rest parameter', () => {
      class Shop {
        async none() {}
        async rest(..._items: unknown[]) {}
      }
      for (const name of ['none', 'rest']) {
        const descriptor = Object.getOwnPropertyDescriptor(Shop.prototype, name) as never;
        const decorate = () => DistributedLock('stock:1', { batch: 10 })(Shop.prototype, name, descriptor);
        expect(decorate).toThrow('its last parameter must be its list');
      }
    });

    it('if it returns promises, once they have settled inside the lock', async () => {
      const held: unknown[] = [];
      const Shop = shopWith({}, (items) =>
        items.map(async (item) => {
          await nextTurn();
          held.push((await locks.inspect('stock:1')).held);
          throw new Error(item);
        }),
      );
      const shop = (await start(Shop)).get(Shop);
      await expect(shop.sell(1, ['a', 'b'])).rejects.toThrow('returned promises among its results');
      expect(held).toEqual([true, true]);
    });

    it('in a provider that is made per request', async () => {
      const Shop = shopWith({});
      const starting = start({ provide: Shop, useClass: Shop, scope: Scope.REQUEST });
      await expect(starting).rejects.toThrow('Shop.sell has batch, but Shop is made per request');
      await start({ provide: Shop, useClass: Shop, scope: Scope.REQUEST, durable: true });
    });

    it.each(['ab', undefined, new Set('a'), { length: 1 }])(
      'for a call with %p as its list',
      async (list) => {
        const shop = await open({});
        await expect(shop.sell(1, list as never)).rejects.toThrow('its last argument must be an array');
        expect(store.log).toEqual([]);
      },
    );
  });
});
