/** How much of its pool `typeormLock()` uses without `maxConnections`. */
import { setTimeout as sleep } from 'node:timers/promises';
import { ConsoleLogger } from '@nestjs/common';
import { LockEvents, outsideLocks, type LockService } from 'nestjs-distributed-lock';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { connectionsInUse } from '../../libs/lock/src/data-layers/typeorm/internals/pool-inspection';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { eventually } from '../support/eventually';
import { startWithOrm, type OrmApplication } from '../support/orms/orm-application';
import { printed } from '../support/printed';
import { describeOnDatabases, outcome } from '../support/typeorm/lock-bench';

describeOnDatabases('the calls of typeormLock()', (bench, isPostgres) => {
  let app: OrmApplication;
  let db: DataSource;

  async function start(poolSize: number): Promise<LockService> {
    db = await bench.openDataSource({ poolSize });
    app = await startWithOrm(
      { strategy: typeormLock() },
      { providers: [{ provide: DataSource, useValue: db }] },
    );
    return app.locks;
  }

  const rush = (count: number, work: () => Promise<unknown>) =>
    Promise.all(Array.from({ length: count }, (_, index) => app.locks.run(`stock:${index}`, work)));

  afterEach(() => app.module.close());

  it.each([
    [1, 1],
    [3, 1],
    [4, 2],
    [5, 3],
    [10, 8],
  ])('leave two connections of %d, or half, and so run %d at once', async (poolSize, atOnce) => {
    await start(poolSize);
    const free = gate();
    let [running, most] = [0, 0];
    const calls = rush(poolSize + 2, async () => {
      most = Math.max(most, (running += 1));
      await free.passed;
      running -= 1;
    });
    await eventually('they run', () => running === atOnce);
    if (poolSize > 1) await db.query('SELECT 1');
    free.open();
    await calls;
    expect(most).toBe(atOnce);
  });

  it('end an endless recursion at 1,000 savepoints', async () => {
    const locks = await start(2);
    let depth = 0;
    const recurse = (): Promise<void> => locks.run('a', () => ((depth += 1), recurse()));
    await expect(recurse()).rejects.toThrow('1000 transactional calls');
    expect(depth).toBe(1_000);
  });

  /** Resolves when eight calls run, and a ninth waits. */
  async function fill(work: () => Promise<unknown>): Promise<{ calls: Promise<unknown> }> {
    let running = 0;
    const calls = rush(9, () => ((running += 1), work()));
    await eventually('eight run', () => running === 8);
    return { calls };
  }

  it('keep to the size of a pool that stands still, and keep their limit afterwards', async () => {
    const locks = await start(10);
    const [first, second] = [gate(), gate()];
    const { calls } = await fill(() => first.passed);
    const others = Promise.all(Array.from({ length: 6 }, () => db.transaction(() => first.passed)));
    await eventually('the pool is full', () => connectionsInUse(db as never) >= 10);
    await sleep(1_500);
    const inUse = connectionsInUse(db as never);
    first.open();
    await Promise.all([calls, others]);
    expect(inUse).toBe(10);

    await locks.run('first', () => outsideLocks(() => db.query('SELECT 1')));
    const again = await fill(() => second.passed);
    second.open();
    await again.calls;
  });

  if (isPostgres)
    it('log the cure if they wait for code that finds no connection', async () => {
      await start(10);
      app.module.useLogger(new ConsoleLogger());
      const [asks, gaveUp] = [gate(), gate()];
      const needsTwo = () => asks.passed.then(() => Promise.race([db.query('SELECT 1'), gaveUp.passed]));
      const routes = Promise.all([db.transaction(needsTwo), db.transaction(needsTwo)]);
      const { calls } = await fill(() => routes);
      asks.open();
      await eventually(
        'it is logged',
        () => printed().includes('set maxConnections to less than half'),
        60_000,
      ).finally(gaveUp.open);
      await calls;
    });
});

describeOnDatabases('checkouts that wait for one busy product', (bench) => {
  const LONG = { waitTime: '100s' };
  let apps: OrmApplication[];
  let here: LockService;
  let elsewhere: LockService;

  async function open(): Promise<LockService> {
    const providers = [{ provide: DataSource, useValue: await bench.openDataSource({ poolSize: 10 }) }];
    apps.push(await startWithOrm({ strategy: typeormLock() }, { providers }));
    const { module, locks } = apps[apps.length - 1];
    module.useLogger(new ConsoleLogger());
    return locks;
  }

  beforeEach(async () => {
    apps = [];
    [elsewhere, here] = [await open(), await open()];
  });
  afterEach(() => Promise.all(apps.map((app) => app.module.close())));

  const nothing = (): void => undefined;
  const many = <T>(count: number, call: (index: number) => Promise<T>): Promise<T[]> =>
    Promise.all(Array.from({ length: count }, (_, index) => call(index)));

  /** Resolves when the keys are held, to the function that releases them. */
  async function hold(locks: LockService, keys: string | string[]): Promise<() => Promise<void>> {
    const lease = await locks.acquire(keys, LONG);
    return () => lease.release();
  }

  async function untilWaiting(key: string, count: number): Promise<void> {
    await eventually(`${count} calls wait for ${key}`, async () => {
      const { locks } = await here.list({ search: key });
      return (locks.find((lock) => lock.key === key)?.waiting ?? 0) >= count;
    });
  }

  it.each(['this', 'another'])('leave the pool to others while %s server holds it', async (where) => {
    const release = await hold(where === 'this' ? here : elsewhere, 'stock:1');
    const served: number[] = [];
    const checkouts = many(20, (index) =>
      here.run([`sale:${index}`, 'stock:1', `user:${index}`], () => served.push(index), LONG),
    );
    await untilWaiting('stock:1', 20);
    await here.run(['sale:other', 'stock:2'], nothing, LONG);
    await release();
    await checkouts;
    expect(served).toHaveLength(20);
  });

  it('name that product in the warning, the error and the events', async () => {
    const release = await hold(here, 'stock:1');
    const acquired: { key: string; waited: number }[] = [];
    apps[1].module.get(LockEvents).on('acquired', (event) => acquired.push(event));
    const busy = new Promise<{ waited: number }>((resolve) =>
      apps[1].module.get(LockEvents).on('busy', resolve),
    );
    const patient = here.run(['sale:1', 'stock:1'], nothing, LONG);
    const refused = here.run(['sale:2', 'stock:1'], nothing, { waitTime: '3s' });
    await expect(refused).rejects.toMatchObject({ code: 'LOCK_BUSY', key: 'stock:1' });
    await release();
    await patient;
    await eventually('it warns', () => printed().includes('has waited'));
    expect(printed()).toMatch(/has waited .* for stock:1, /);
    const waited = (key: string): number => acquired.find((event) => event.key === key)?.waited ?? NaN;
    expect(waited('stock:1')).toBeGreaterThan(2_900);
    expect((await busy).waited).toBeGreaterThan(1_000);
    expect(waited('sale:1')).toBeLessThan(waited('stock:1'));
    expect((await here.list()).locks.filter(({ waiting }) => waiting > 0)).toEqual([]);
  });

  it('pass the buyers of that product that came after them', async () => {
    const [releaseSale, releaseProduct] = [await hold(here, 'sale:1'), await hold(here, 'stock:1')];
    const served: string[] = [];
    const calls = [here.run('stock:1', () => served.push('earlier'), LONG)];
    await untilWaiting('stock:1', 1);
    calls.push(here.run(['sale:1', 'stock:1'], () => served.push('checkout'), LONG));
    await untilWaiting('sale:1', 1);
    calls.push(here.run('stock:1', () => served.push('later'), LONG));
    await untilWaiting('stock:1', 2);
    await releaseSale();
    await untilWaiting('stock:1', 3);
    await releaseProduct();
    await Promise.all(calls);
    expect(served).toEqual(['earlier', 'checkout', 'later']);
  });

  it('are busy after a wait in vain, and run nothing beside the holder, though the pool is full', async () => {
    const release = await hold(here, 'stock:1');
    const db = apps[1].module.get(DataSource);
    const free = gate();
    const others = many(9, () => db.transaction(() => free.passed));
    await eventually('the pool is full', () => connectionsInUse(db as never) >= 10);
    const options = { waitTime: 200, whenUnavailable: 'run' } as const;
    const outcomes = await many(20, (index) =>
      outcome(here.run([`sale:${index}`, 'stock:1'], nothing, options)),
    );
    free.open();
    await Promise.all([others, release()]);
    expect(new Set(outcomes)).toEqual(new Set(['LOCK_BUSY']));
  });

  it('get an error and an event with that key as it was typed', async () => {
    const release = await hold(here, 'user:Ann');
    const busy: string[] = [];
    apps[1].module.get(LockEvents).on('busy', ({ key }) => busy.push(key));
    const refusal: unknown = await here
      .run(['sale:1', 'user:Ann'], nothing, { waitTime: 200 })
      .catch((error: unknown) => error);
    await release();
    expect(refusal).toMatchObject({ code: 'LOCK_BUSY', key: 'user:Ann' });
    expect(busy).toEqual(['user:Ann']);
    expect((await here.list()).locks.filter(({ waiting }) => waiting > 0)).toEqual([]);
  });

  it('keep their place at their other keys, and are named as the cause there', async () => {
    const release = await hold(here, 'stock:1');
    const steps: string[] = [];
    const pay = here.run(['sale:1', 'stock:1'], () => steps.push('pay'), LONG);
    await untilWaiting('stock:1', 1);
    const cancel = here.run('sale:1', () => steps.push('cancel'), LONG);
    expect(await outcome(here.run('sale:1', nothing, { waitTime: '3s' }))).toBe('LOCK_BUSY');
    await eventually('it warns', () => printed().includes('waits for another of its keys'));
    await release();
    await Promise.all([pay, cancel]);
    expect(steps).toEqual(['pay', 'cancel']);
  });

  it("don't keep a free product from others while their first key is busy", async () => {
    const release = await hold(elsewhere, 'sale:1');
    const checkout = here.run(['sale:1', 'stock:1'], nothing, LONG);
    await untilWaiting('sale:1', 1);
    await here.run('stock:1', nothing, LONG);
    await release();
    await checkout;
  });

  it('are told the cure if they lock it in a nested call, and it works', async () => {
    const nested = (outer: string[]) => here.run(outer, () => here.run('stock:1', nothing, LONG), LONG);
    let release = await hold(elsewhere, 'stock:1');
    let checkouts = many(8, (index) => nested([`sale:${index}`]));
    await untilWaiting('stock:1', 8);
    const refusal = String(await here.run('stock:2', nothing, { waitTime: '3s' }).catch(String));
    await release();
    await checkouts;
    expect(refusal).toMatch(/^LockUnavailableError: .*8 calls .* Name that key in the outer call too/);
    expect(refusal).not.toContain('blocked table');
    await eventually('it warns', () => printed().includes('Name that key in the outer call too'));

    release = await hold(elsewhere, 'stock:1');
    checkouts = many(8, (index) => nested([`sale:${index}`, 'stock:1']));
    await untilWaiting('stock:1', 8);
    await here.run('stock:2', nothing, LONG);
    await release();
    await checkouts;
  });

  it('are not told that cure if arrays wait for different products', async () => {
    const products = Array.from({ length: 8 }, (_, index) => `stock:${index}`);
    const release = await hold(elsewhere, products);
    const checkouts = many(8, (index) => here.run([`sale:${index}`, products[index]], nothing, LONG));
    for (const product of products) await untilWaiting(product, 1);
    await expect(here.run('other', nothing, { waitTime: 100 })).rejects.toThrow('lock for a shorter time');
    await release();
    await checkouts;
  });

  it('exclude each other and leave no key busy, with generated carts that give up', async () => {
    let seed = 7;
    const below = (bound: number): number => (seed = (seed * 48_271) % 2_147_483_647) % bound;
    const inside = new Set<string>();
    const outcomes = await many(120, (index) => {
      const products = [...new Set(Array.from({ length: 1 + below(4) }, () => `stock:${below(6)}`))];
      const keys = below(2) === 0 ? [`sale:${index}`, ...products] : products;
      const ends = [
        LONG,
        LONG,
        { waitTime: below(300) },
        { ...LONG, signal: AbortSignal.timeout(below(300)) },
      ];
      const sell = async (): Promise<void> => {
        if (keys.some((key) => inside.has(key))) throw new Error('two holders');
        for (const key of keys) inside.add(key);
        await sleep(1);
        for (const key of keys) inside.delete(key);
      };
      const end = below(ends.length);
      const call = (index % 3 === 0 ? elsewhere : here).run(keys, sell, ends[end]);
      return outcome(call).then((result) => (end < 2 || result === 'two holders' ? result : 'fine'));
    });
    expect(new Set(outcomes)).toEqual(new Set(['fine']));
    for (const locks of [here, elsewhere]) await many(6, (id) => locks.run(`stock:${id}`, nothing, LONG));
    // The other server reports its waiters only every two seconds.
    await eventually('no call waits', async () =>
      (await here.list()).locks.every(({ waiting }) => waiting === 0),
    );
  });
});
