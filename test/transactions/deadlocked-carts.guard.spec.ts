/** Two carts take the same keys in opposite orders. Errors and warnings name that cause, and no other. */
import { randomUUID } from 'node:crypto';
import { ConsoleLogger } from '@nestjs/common';
import { LockService, type LockModuleSettings } from 'nestjs-distributed-lock';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { MemoryLockStrategy } from '../../libs/lock/src/stores/memory/memory-lock.strategy';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { CREATE_ENTRIES, startApplication } from '../programs/applications';
import { eventually } from '../support/eventually';
import { printed } from '../support/printed';
import { sharedRedis } from '../support/servers/shared-server';
import { compileWithDataSource } from '../support/typeorm/application';
import { describeWithTwin } from '../support/typeorm/lock-bench';

const CURE = 'lock all keys in the outer call, as an array';

const nothing = (): void => undefined;

function messageOf(call: Promise<unknown>): Promise<string> {
  return call.then(
    () => 'fine',
    (error: Error) => error.message,
  );
}

describeWithTwin('MariaDB', 'opposite carts', (bench, isPostgres) => {
  const closers: (() => Promise<unknown>)[] = [];

  afterEach(async () => {
    for (const close of closers.splice(0).reverse()) await close();
  });

  async function start(settings: LockModuleSettings = {}) {
    const dataSource = await bench.openDataSource();
    const app = await compileWithDataSource(dataSource, settings);
    app.useLogger(new ConsoleLogger());
    closers.push(() => app.close());
    return { dataSource, locks: (await app.init()).get(LockService) };
  }

  /** Resolves to the messages of the carts that fail. */
  async function crossCarts(settings: LockModuleSettings, waitTime: number): Promise<string[]> {
    const { dataSource, locks } = await start(settings);
    const keys = [`stock:${randomUUID()}`, `stock:${randomUUID()}`];
    const hasFirst = [gate(), gate()];
    const cart = (own: number): Promise<void> =>
      dataSource.transaction('READ COMMITTED', async () => {
        await locks.run(keys[own], nothing);
        hasFirst[own].open();
        await hasFirst[1 - own].passed;
        await locks.run(keys[1 - own], nothing, { waitTime });
      });
    return (await Promise.all([cart(0), cart(1)].map(messageOf))).filter((message) => message !== 'fine');
  }

  it('are told of a deadlock that the database has found', async () => {
    const [message] = await crossCarts({ strategy: typeormLock() }, 60_000);
    expect(message).toMatch(/\)\. The database has found a deadlock/);
    expect(message).toContain(CURE);
    expect(message).not.toMatch(/waitTime|may be/);
  });

  it('are not said to be found by the database after a plain wait', async () => {
    const { dataSource, locks } = await start({ strategy: typeormLock() });
    await using held = await locks.acquire('stock:1');
    const call = dataSource.transaction(() => locks.run(held.key, nothing, { waitTime: 300 }));
    expect(await messageOf(call)).toMatch(/\)\. The call is inside .* may be a deadlock/);
  });

  if (!isPostgres) return;

  it('are told of a possible deadlock, in the error and in the log', async () => {
    const [message] = await crossCarts({}, 4_000);
    expect(message).toMatch(new RegExp(`may be a deadlock.*${CURE}: @DistributedLock[^.]+\\. Otherwise`));
    expect(printed()).toMatch(new RegExp(`has waited .* may be a deadlock.*${CURE}`));
    expect(printed()).not.toContain('a query outside');
  });

  it.each([
    ['are not suspected if the queue moves', 40, false],
    ['are suspected if the queue has stopped moving', 2, true],
  ])('%s', async (_, sales, isSuspected) => {
    const { locks } = await start();
    const end = gate();
    jest.useFakeTimers();
    try {
      const sell = (index: number) =>
        index < sales ? new Promise((done) => setTimeout(done, 100)) : end.passed;
      const ahead = Array.from({ length: sales + 1 }, (_, index) =>
        locks.run('stock:1', () => sell(index), { waitTime: Infinity }),
      );
      const cart = messageOf(locks.run('cart:1', () => locks.run('stock:1', nothing, { waitTime: 3_000 })));
      await jest.advanceTimersByTimeAsync(5_000);
      end.open();
      await Promise.all(ahead);
      expect(await cart).toContain('raise waitTime');
      expect(printed()).toContain('has waited');
      expect([await cart, printed()].map((text) => text.includes('deadlock'))).toEqual([
        isSuspected,
        isSuspected,
      ]);
    } finally {
      jest.useRealTimers();
    }
  });

  it('are not suspected in the warning if the store names a new holder', async () => {
    jest
      .spyOn(MemoryLockStrategy.prototype, 'inspect')
      .mockImplementationOnce((key) =>
        Promise.resolve({ key, held: true, holders: [{ name: 'server 2', since: new Date() }], waiters: [] }),
      );
    const { locks } = await start();
    await using held = await locks.acquire('stock:1', { waitTime: 0 });
    jest.useFakeTimers();
    const cart = messageOf(locks.run('cart:1', () => locks.run(held.key, nothing, { waitTime: 3_000 })));
    await jest.advanceTimersByTimeAsync(5_000).finally(() => jest.useRealTimers());
    await cart;
    expect(printed()).toContain('held by server 2');
    expect(printed()).not.toContain('deadlock');
  });

  it('are named inside a lock, but not outside one or without a wait', async () => {
    const { locks } = await start();
    await using held = await locks.acquire('stock:1');
    const take = (waitTime: number) => messageOf(locks.run(held.key, nothing, { waitTime }));
    expect(await locks.run('cart:1', () => take(50))).toMatch(/may be a deadlock.*lease\.run/);
    expect(await locks.run('cart:1', () => take(0))).not.toContain('deadlock');
    expect(await take(50)).not.toContain('deadlock');
  });

  it('are not blamed on a query outside the transaction of Knex', async () => {
    const redis = await sharedRedis();
    closers.push(() => redis.stop());
    for (const sql of CREATE_ENTRIES) await bench.dataSource.query(sql);
    const servers = { database: bench.server.url, redis: redis.url };
    const app = await startApplication({ strategy: 'redisLock', client: 'Knex' }, servers);
    closers.push(() => app.close());
    app.module.useLogger(new ConsoleLogger());
    const held = await app.locks.acquire('stock:1');
    const take = () => app.locks.run(held.key, nothing, { waitTime: 8_000 });
    const cart = messageOf(app.locks.run('cart:1', take, { transaction: true, waitTime: 4_000 }));
    await eventually('the wait is logged', () => printed().includes('may be a deadlock'));
    expect(printed()).not.toContain('a query outside');
    await held.release();
    await cart;
  });
});
