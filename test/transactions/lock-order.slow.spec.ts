/** The warning of opposite orders sees the locks that a transaction keeps from its finished calls. */
import { ConsoleLogger } from '@nestjs/common';
import type { TestingModule } from '@nestjs/testing';
import { LockService, memoryLock, type LockModuleSettings, type LockOptions } from 'nestjs-distributed-lock';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { printed } from '../support/printed';
import { compileWithDataSource } from '../support/typeorm/application';
import { anyPostgres, LockBench } from '../support/typeorm/lock-bench';

let bench: LockBench;
let app: TestingModule;
let locks: LockService;

beforeAll(async () => (bench = await LockBench.open(anyPostgres)));
afterEach(() => app.close());
afterAll(() => bench.close());

async function start(settings: LockModuleSettings = {}): Promise<void> {
  app = await compileWithDataSource(bench.dataSource, settings);
  app.useLogger(new ConsoleLogger());
  locks = (await app.init()).get(LockService);
}

function take(key: string, options: LockOptions = {}): Promise<unknown> {
  return locks.run(key, () => undefined, options);
}

/** Each cart is a transaction that takes its keys one after another. */
async function checkOut(carts: readonly string[], options?: LockOptions): Promise<void> {
  for (const cart of carts)
    await bench.dataSource.transaction(async () => {
      for (const key of cart.split(' ')) await take(key, options);
    });
}

function warnings(): readonly string[] {
  return printed().match(/(Two keys of )?"\w+"( and "\w+")? are locked in opposite orders/g) ?? [];
}

const OF_KEYS = 'Two keys of "a" are locked in opposite orders';

describe.each<[string, LockModuleSettings]>([
  ['memoryLock', {}],
  ['typeormLock', { strategy: typeormLock() }],
])('the warning of opposite orders with %s', (_, settings) => {
  beforeEach(() => start(settings));

  it('comes once for two keys of one resource, without their ids', async () => {
    await checkOut(['a:secret a:2 a:3', 'a:3 a:secret', 'a:3 a:2']);
    expect(warnings()).toEqual([OF_KEYS]);
    expect(printed()).toContain('lock-order.slow.spec.ts');
    expect(printed()).not.toContain('secret');
  });

  it('comes once for two resources, whatever their ids', async () => {
    await checkOut(['a:1 b:1', 'b:2 a:2', 'b:1 a:1']);
    expect(warnings()).toEqual(['"b" and "a" are locked in opposite orders']);
  });

  it.each([
    ['one order', ['a:3 a:1', 'a:1 a:2', 'a:3 a:1 a:2']],
    ['a repeated key', ['a:1 a:2 a:1']],
    ['a sorted loop over two resources', ['a:1 b:1 a:2 b:2', 'a:2 b:2 a:3 b:3']],
  ])('does not come for %s', async (_, carts) => {
    await checkOut(carts);
    expect(warnings()).toEqual([]);
  });
});

describe.each([
  ['two keys', 'a:2'],
  ['two resources', 'b:1'],
])('the warning of opposite orders of %s', (_, second) => {
  const forth = () => locks.run('a:1', () => take(second, { waitTime: 1, whenBusy: 'skip' }));
  const back = () => locks.run(second, () => take('a:1', { waitTime: 1, whenBusy: 'skip' }));

  beforeEach(() => start({ transactions: typeormTransactions() }));

  it.each([false, true])(
    'waits for a use without their outer key, with transaction: %s',
    async (transaction) => {
      for (const work of [forth, back]) await locks.run('shop:1', work, { transaction });
      await locks.run('shop:1', () => forth().then(back), { transaction });
      expect(warnings()).toEqual([]);
      await forth();
      expect(warnings()).toHaveLength(1);
    },
  );

  it('comes after an earlier use without their outer key', async () => {
    await forth();
    for (const work of [forth, back]) await locks.run('shop:1', work);
    expect(warnings()).toHaveLength(1);
  });

  it.each<[string, string, LockOptions]>([
    ['different outer keys', 'shop:2', {}],
    ['a shared outer key', 'shop:1', { shared: true }],
    ['an outer key with a limit', 'shop:1', { limit: 2 }],
  ])('comes under %s', async (_, other, options) => {
    await locks.run('shop:1', forth, options);
    await locks.run(other, back, options);
    expect(warnings()).toHaveLength(1);
  });

  it('comes for transactions inside one holder of the outer key only if they overlap', async () => {
    await locks.run('shop:1', async () => {
      await checkOut([`a:1 ${second}`, `${second} a:1`]);
      expect(warnings()).toEqual([]);
      const arrivals: (() => void)[] = [];
      const meet = (): Promise<void> =>
        new Promise((resolve) => {
          if (arrivals.push(resolve) === 2) for (const go of arrivals.splice(0)) go();
        });
      const cart = (one: string, other: string): Promise<void> =>
        bench.dataSource.transaction(async () => {
          await take(one).then(meet);
          await take(other, { waitTime: 1, whenBusy: 'skip' }).then(meet, meet);
        });
      await Promise.all([cart('a:1', second), cart(second, 'a:1')]);
    });
    expect(warnings()).toHaveLength(1);
  });

  it('comes for parallel calls inside one holder of the outer key', async () => {
    await locks.run('shop:1', () => Promise.all([forth(), back()]));
    expect(warnings()).toHaveLength(1);
  });
});

describe('an outer key in memory', () => {
  it("doesn't cover opposite orders in a store", async () => {
    await start({ strategy: typeormLock(), strategies: { local: memoryLock() } });
    await locks.run('shop:1', () => checkOut(['a:1 a:2', 'a:2 a:1']), { strategy: 'local' });
    expect(warnings()).toEqual([OF_KEYS]);
  });
});

describe('the warning of opposite orders', () => {
  beforeEach(() => start({ transactions: typeormTransactions() }));

  it('comes for parallel calls in a transactional call', async () => {
    const cart = (...keys: string[]) =>
      locks.run(`cart:${keys[0]}`, () => Promise.all(keys.map((key) => take(key))), { transaction: true });
    await cart('a:1', 'a:2');
    await cart('a:2', 'a:1');
    expect(warnings()).toEqual([OF_KEYS]);
  });

  it('comes for the first and the latest keys of a long loop', async () => {
    const loop = Array.from({ length: 50 }, (_, id) => `a:${id}`).join(' ');
    await checkOut([`b:1 ${loop} c:1`, 'c:2 b:2', 'a:49 a:48']);
    expect(warnings()).toEqual(['"c" and "b" are locked in opposite orders', OF_KEYS]);
  });

  it('compares no keys from the middle of a long loop, which keeps that loop linear', async () => {
    const loop = Array.from({ length: 50 }, (_, id) => `a:${id}`).join(' ');
    await checkOut([loop, 'a:49 a:25']);
    expect(warnings()).toEqual([]);
  });

  it.each<[string, LockOptions]>([
    ['non-waiting calls', { waitTime: 0 }],
    ['locks that the transaction does not keep', { limit: 2 }],
  ])('does not come for %s', async (_, options) => {
    await checkOut(['a:1 a:2', 'a:2 a:1'], options);
    expect(warnings()).toEqual([]);
  });

  it('does not come for a key that was refused', async () => {
    await checkOut(['a:1 a:2']);
    await using held = await locks.acquire('a:2');
    await bench.dataSource.transaction(async () => {
      await take(held.key, { waitTime: 1, whenBusy: 'skip' });
      await take('a:1');
    });
    expect(warnings()).toEqual([]);
  });
});
