import { AsyncLocalStorage } from 'node:async_hooks';
import { Injectable, Logger, type Provider } from '@nestjs/common';
import { EventEmitter2, EventEmitterModule, OnEvent } from '@nestjs/event-emitter';
import { Test } from '@nestjs/testing';
import {
  DistributedLock,
  LockModule,
  LockService,
  type LockOptions,
  type LockTransactionsFactory,
} from 'nestjs-distributed-lock';
import { typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { FencedMemory } from '../../libs/lock/src/testing/layer-contract/layer-bench';
import { eventually } from '../support/eventually';
import { ORMS } from '../support/orms/orms';
import { TcpProxy } from '../support/tcp-proxy';
import { describeOnDatabases, outcome } from '../support/typeorm/lock-bench';
import { openDataSource } from '../support/typeorm/lock-data-source';

/** For how many milliseconds a call waits for its transaction. */
const waitTime = 3_000;

interface Client {
  readonly provider: Provider;
  readonly transactions: LockTransactionsFactory;
  close(): Promise<unknown>;
}

const CLIENTS: Readonly<Record<string, (url: string) => Promise<Client>>> = {
  async TypeORM(url) {
    const source = await openDataSource(url);
    const provider = { provide: DataSource, useValue: source };
    return { provider, transactions: typeormTransactions({ waitTime }), close: () => source.destroy() };
  },
  async Sequelize(url) {
    const orm = await ORMS.Sequelize(url);
    return { ...orm, transactions: orm.transactions({ waitTime }) };
  },
};

@Injectable()
class Orders {
  readonly handled: number[] = [];

  @DistributedLock('orders', { transaction: true, batch: 10, waitTime })
  add(items: number[]): Promise<number[]> {
    return Promise.resolve(items);
  }

  @OnEvent('order')
  @DistributedLock('order-events', { transaction: true })
  handle(id: number): Promise<void> {
    this.handled.push(id);
    return Promise.resolve();
  }
}

describeOnDatabases('a process with a silent database', (bench, isPostgres) => {
  const closers: (() => Promise<unknown>)[] = [];

  beforeEach(() => void jest.spyOn(Logger.prototype, 'warn').mockImplementation());
  afterEach(async () => {
    for (const close of closers.splice(0).reverse()) await close();
    jest.restoreAllMocks();
  });

  /** An application whose first call has found the database silent. `asked` has the keys that it has asked its store for since. */
  async function startCutOff(open: (url: string) => Promise<Client>) {
    const relay = await TcpProxy.open(bench.server);
    const client = await open(Object.assign(new URL(bench.server.url), { port: relay.port }).href);
    const strategy = new FencedMemory();
    await bench.dataSource.query('DELETE FROM distributed_lock');
    const options = { strategy: () => strategy, transactions: client.transactions, shutdownTimeout: 100 };
    const module = await Test.createTestingModule({
      imports: [EventEmitterModule.forRoot(), LockModule.forRoot(options)],
      providers: [client.provider, Orders],
    }).compile();
    closers.push(
      () => client.close(),
      () => relay.close(),
      () => module.close(),
    );
    const locks = (await module.init()).get(LockService);
    const call = (
      key: string | string[],
      more: LockOptions & { signal?: AbortSignal } = {},
      work = () => {},
    ) => outcome(locks.run(key, work, { transaction: true, waitTime, ...more } as never));
    const served = (key: string) => eventually('a call is served', async () => (await call(key)) === 'fine');
    await served('first');
    relay.fallSilent();
    expect(await call('first')).toBe('LOCK_UNAVAILABLE');
    const acquire = jest.spyOn(strategy, 'acquire');
    const asked = () => acquire.mock.calls.map(([{ key }]) => key);
    return { relay, module, locks, strategy, call, served, asked, orders: module.get(Orders) };
  }

  describe.each(Object.entries(CLIENTS))('with %s', (_name, open) => {
    it('takes no further lock until the database answers', async () => {
      const { relay, call, served, asked, orders } = await startCutOff(open);
      const calls = [call('a'), call('a'), call(['b', 'c']), outcome(orders.add([1]))];
      const outcomes = await Promise.all(calls);
      expect(asked()).toEqual([]);
      expect(outcomes).toEqual(calls.map(() => 'LOCK_UNAVAILABLE'));
      relay.speakAgain();
      await served('a');
    });

    // The rest doesn't depend on the database.
    if (!isPostgres) return;

    it('lets waiting calls go on in their order and contexts', async () => {
      const { relay, call } = await startCutOff(open);
      const context = new AsyncLocalStorage<number>();
      const ran: unknown[] = [];
      const work = () => void ran.push(context.getStore());
      const calls = [1, 2, 3].map((id) => context.run(id, () => call('a', { waitTime: 60_000 }, work)));
      relay.speakAgain();
      // On a busy machine, the first may run out of time.
      const outcomes = await Promise.all(calls);
      expect(ran).toEqual([1, 2, 3].filter((id) => outcomes[id - 1] === 'fine'));
      expect(ran).toContain(3);
    });

    it('keeps its events in order, without taking their lock', async () => {
      const { relay, module, call, asked, orders } = await startCutOff(open);
      for (const id of [1, 2, 3]) module.get(EventEmitter2).emit('order', id);
      await call('a');
      module.get(EventEmitter2).emit('order', 4);
      expect(asked()).toEqual([]);
      relay.speakAgain();
      await eventually('all events are handled', () => orders.handled.length === 4);
      expect(orders.handled).toEqual([1, 2, 3, 4]);
    });

    it('outlasts the outage while another call holds the lock', async () => {
      const { relay, locks, call, served, asked } = await startCutOff(open);
      const lease = await locks.acquire('a');
      const patient = call('a', { waitTime: 60_000 });
      await eventually('it waits for the holder', () => asked().length === 2);
      relay.speakAgain();
      await served('b');
      await lease.release();
      expect(await patient).toBe('fine');
    });

    it('fails a call with an endless waitTime, and frees its lock', async () => {
      const { call, strategy } = await startCutOff(open);
      expect(await call('a', { waitTime: Infinity })).toBe('LOCK_UNAVAILABLE');
      expect(strategy.memory.isHeld('a')).toBe(false);
    });

    it('ends the wait by the signal and by the shutdown', async () => {
      const { module, call } = await startCutOff(open);
      const controller = new AbortController();
      const calls = [call('a', { signal: controller.signal }), call('b', { waitTime: Infinity })];
      controller.abort(new Error('hung up'));
      await module.close();
      expect(await Promise.all(calls)).toEqual(['hung up', expect.stringMatching(/SHUTDOWN|UNAVAILABLE/)]);
    });

    it('asks at once for skipping, non-waiting and nested calls', async () => {
      const { locks, call } = await startCutOff(open);
      await locks.acquire('a');
      expect(await call('a', { whenBusy: 'skip', waitTime: 1 })).toBe('fine');
      expect(await call('a', { waitTime: 0 })).toBe('LOCK_BUSY');
      expect(await locks.run('outer', () => call('a', { waitTime: 1 }))).toBe('LOCK_BUSY');
    });
  });
});
