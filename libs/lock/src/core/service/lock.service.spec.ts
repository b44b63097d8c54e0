import { Logger } from '@nestjs/common';
import { NEVER, Observable, Subject, firstValueFrom, of, throwError } from 'rxjs';
import type { LockDefaults } from '../../contracts/options/lock-options.js';
import { LockConfigurationError, LockKeyError, LockNotOwnedError } from '../../contracts/lock-error.js';
import { LockEvents } from '../../contracts/lock-events.js';
import { LockStrategyProvider } from '../execution/lock-strategy.provider.js';
import {
  LockStrategy,
  type LeaseTransaction,
  type LockRequest,
  type LockTraits,
  type StrategyLease,
} from '../../contracts/lock-strategy.js';
import { memoryLock } from '../../stores/memory/index.js';
import { type Lease, currentLease } from '../call/lease.js';
import { LockRuntime } from '../runtime/lock-runtime.js';
import { LockService } from './lock.service.js';
import { TransactionCoordinator } from '../../transactions/transaction-coordinator.js';

describe('locks without the decorator', () => {
  let strategies: LockStrategyProvider;
  let runtime: LockRuntime;
  let locks: LockService;
  const commit = jest.fn(() => Promise.resolve());

  beforeEach(() => build());
  afterEach(() => strategies.close());

  function build(defaults?: LockDefaults, strategy = memoryLock()): void {
    const factories = {
      default: strategy,
      other: memoryLock({ resources: ['cart'] }),
      database: () => new Transactional(commit),
    };
    strategies = new LockStrategyProvider({ factories, resolve: () => undefined as never });
    runtime = new LockRuntime({
      coordinator: new TransactionCoordinator(),
      strategies,
      events: new LockEvents(),
      defaults,
    });
    locks = new LockService({
      runtime,
      strategies,
      events: new LockEvents(),
      list: () => Promise.resolve({ locks: [], more: 0, processes: 1 }),
    });
  }

  it('refuses to go on with a lease that was released', async () => {
    const lease = await locks.acquire('stock:1');
    await lease.release();
    expect(() => lease.assertHeld()).toThrow(LockNotOwnedError);
    expect(lease.remaining).toBe(0);
    await expect(lease.extend(1_000)).rejects.toBeInstanceOf(LockNotOwnedError);
    await expect(lease.run(() => Promise.resolve())).rejects.toThrow(/was released\. Take the lock again/);
  });

  it('releases at the end of its block with await using', async () => {
    {
      await using lease = await locks.acquire('stock:1');
      expect(lease.keys).toEqual(['stock:1']);
    }
    await expect(locks.tryAcquire('stock:1')).resolves.not.toBeNull();
  });

  it('is the current lease in run only', async () => {
    const lease = await locks.acquire('stock:1');
    expect(currentLease()).toBeUndefined();
    await lease.run(async () => {
      expect(currentLease('stock:1')).toBe(lease);
      expect(currentLease('stock:2')).toBeUndefined();
      await locks.run('stock:1', (inner) => expect(inner.token).toBe(lease.token), { waitTime: 0 });
    });
    await lease.release();
  });

  it('is the current lease in another copy of the package', async () => {
    await jest.isolateModulesAsync(async () => {
      const copy = await import('../call/lease.js');
      expect(copy.currentLease).not.toBe(currentLease);
      await locks.run('stock:1', async (lease) => expect(copy.currentLease()).toBe(lease));
    });
  });

  it('can be busy in a strategy from another copy of the package', async () => {
    await jest.isolateModulesAsync(async () => {
      const copy = await import('../../stores/memory/index.js');
      build({}, copy.memoryLock());
    });
    const lease = await locks.acquire('job');
    await expect(locks.tryAcquire('job')).resolves.toBeNull();
    await expect(locks.run('job', () => 'ran', { whenBusy: 'skip' })).resolves.toBeUndefined();
    await lease.release();
  });

  describe('whose lock is a transaction', () => {
    let lease: Lease;

    beforeEach(async () => {
      commit.mockClear();
      lease = await locks.acquire('row:1');
    });

    it('commits once when all work has succeeded', async () => {
      await Promise.all([lease.run(() => Promise.resolve()), lease.run(() => Promise.resolve())]);
      await lease.release();
      expect(commit).toHaveBeenCalledTimes(1);
    });

    it('commits nothing when one of two runs fails', async () => {
      const failing = lease.run(() => Promise.reject(new Error('broken')));
      const succeeding = lease.run(() => new Promise<void>((resolve) => setImmediate(resolve)));
      await expect(failing).rejects.toThrow('broken');
      await expect(succeeding).rejects.toMatchObject({ code: 'LOCK_NOT_OWNED' });
      await lease.release();
      expect(commit).not.toHaveBeenCalled();
    });

    it('commits nothing when the work returns an Observable', async () => {
      const run = locks.run('row:2', () => of(1));
      await expect(run).rejects.toThrow(/^LockService\.run returned an Observable/);
      expect(commit).not.toHaveBeenCalled();
    });

    it('keeps locks that are taken inside it until the commit, and fails when one is lost', async () => {
      const held = async (): Promise<boolean> => (await locks.inspect('stock:1')).held;
      await lease.run(() => locks.run('stock:1', () => undefined));
      expect(await held()).toBe(true);
      await lease.release();
      expect(await held()).toBe(false);
      expect(commit).toHaveBeenCalledTimes(1);

      const losing = await locks.acquire('row:1');
      await losing.run(() => locks.run('stock:1', () => undefined));
      await locks.forceRelease('stock:1');
      await expect(losing.release()).rejects.toMatchObject({ code: 'LOCK_LOST', key: 'stock:1' });
      expect(commit).toHaveBeenCalledTimes(1);
    });

    it('keeps such a lock until its own end inside another transaction lock', async () => {
      const around = await locks.acquire('row:2');
      await around.run(() => lease.run(() => locks.run('stock:1', () => undefined)));
      await around.release();
      expect((await locks.inspect('stock:1')).held).toBe(true);
      await lease.release();
      expect((await locks.inspect('stock:1')).held).toBe(false);
    });

    it('commits nothing when it is released while work runs', async () => {
      let finish: () => void = () => undefined;
      const unfinished = lease.run(() => new Promise<void>((resolve) => (finish = resolve)));
      await lease.run(() => Promise.resolve());
      await expect(lease.release()).rejects.toMatchObject({ code: 'LOCK_NOT_OWNED' });
      finish();
      await expect(unfinished).rejects.toMatchObject({ code: 'LOCK_NOT_OWNED' });
      expect(commit).not.toHaveBeenCalled();
    });
  });

  it('inspects a lock and releases it by force', async () => {
    const lease = await locks.acquire('stock:1');
    const waiting = locks.run('stock:1', () => 'ran');
    expect(await locks.inspect('stock:1')).toMatchObject({
      held: true,
      holders: [{ token: lease.token }],
      waiters: ['waiter 1'],
    });
    expect(await locks.forceRelease('stock:1')).toBe(true);
    expect(lease.signal.aborted).toBe(true);
    await expect(waiting).resolves.toBe('ran');
    expect(await locks.forceRelease('stock:1')).toBe(false);
  });

  it('locks a resource by the strategy that claims it', async () => {
    const lease = await locks.acquire('cart:1');
    expect((await locks.inspect('cart:1', { strategy: 'other' })).held).toBe(true);
    expect((await locks.inspect('cart:1', { strategy: 'default' })).held).toBe(false);
    await lease.release();
  });

  it('names the known strategies when the strategy is unknown', async () => {
    const asking = locks.acquire('stock:1', { strategy: 'redis' });
    await expect(asking).rejects.toBeInstanceOf(LockConfigurationError);
    await expect(asking).rejects.toThrow(/no lock strategy "redis".*"default", "other", "database"/);
  });

  it('refuses limit and shared when the strategy has one holder at a time', async () => {
    const asking = locks.run('stock:1', () => 'ran', { strategy: 'database', limit: 5 });
    await expect(asking).rejects.toBeInstanceOf(LockConfigurationError);
    await expect(asking).rejects.toThrow(/LockService\.run has limit or shared.*"database".*redisLock\(\)/);
    const nested = locks.run(
      'stock:1',
      () => locks.acquire('stock:1', { strategy: 'database', shared: true }),
      {
        strategy: 'database',
      },
    );
    await expect(nested).rejects.toBeInstanceOf(LockConfigurationError);
  });

  it.each([[undefined], [null], [''], [42], [{}], [[undefined]]])('refuses the key %j', async (key) => {
    await expect(locks.run(key as unknown as string, () => 'ran')).rejects.toBeInstanceOf(LockKeyError);
  });

  describe('around a stream', () => {
    const free = async (): Promise<boolean> => !(await locks.inspect('stock:1')).held;

    async function until(state: () => Promise<boolean>): Promise<void> {
      while (!(await state())) await new Promise(setImmediate);
    }

    it('holds the lock until the stream completes', async () => {
      const source = new Subject<number>();
      const values: number[] = [];
      const completed = new Promise<void>((complete) => {
        locks.observe('stock:1', () => source).subscribe({ next: (value) => values.push(value), complete });
      });
      await until(async () => source.observed);
      source.next(1);
      expect(await free()).toBe(false);
      source.complete();
      await completed;
      expect(values).toEqual([1]);
      expect(await free()).toBe(true);
    });

    it('releases the lock when the stream fails or its source throws', async () => {
      for (const source of [() => throwError(() => new Error('broken')), () => raise('broken')]) {
        const failed = new Promise((_, error) => locks.observe('stock:1', source).subscribe({ error }));
        await expect(failed).rejects.toThrow('broken');
        expect(await free()).toBe(true);
      }
    });

    it('releases the lock or leaves the queue when the subscriber unsubscribes', async () => {
      const subscription = locks.observe('stock:1', () => NEVER).subscribe();
      const subscribed = jest.fn(() => of(1));
      const waiting = locks.observe('stock:1', subscribed).subscribe();
      await until(async () => (await locks.inspect('stock:1')).waiters.length === 1);
      waiting.unsubscribe();
      await until(async () => (await locks.inspect('stock:1')).waiters.length === 0);
      subscription.unsubscribe();
      await until(free);
      expect(subscribed).not.toHaveBeenCalled();
    });

    it('needs transaction: false where a transaction is the default', async () => {
      build({ transaction: true });
      const stream = locks.observe('stock:1', () => of('sold'), { shared: true, transaction: false });
      await expect(firstValueFrom(stream)).resolves.toBe('sold');
    });

    it('ends the stream when the lock is lost', async () => {
      const failed = new Promise((_, error) => locks.observe('stock:1', () => NEVER).subscribe({ error }));
      await until(async () => !(await free()));
      await locks.forceRelease('stock:1');
      await expect(failed).rejects.toMatchObject({ code: 'LOCK_LOST' });
    });
  });

  describe('the election of a leader', () => {
    const log = jest.spyOn(Logger.prototype, 'error').mockImplementation();
    const others = (['log', 'warn'] as const).map((level) =>
      jest.spyOn(Logger.prototype, level).mockImplementation(),
    );
    beforeEach(() => log.mockClear());
    afterAll(() => [log, ...others].forEach((spy) => spy.mockRestore()));

    const untilAborted = (signal: AbortSignal): Promise<void> =>
      new Promise((resolve) => {
        if (signal.aborted) resolve();
        else signal.addEventListener('abort', () => resolve());
      });

    it('has one leader at a time, and the next one when it steps down', async () => {
      const terms: string[] = [];
      const stop = new AbortController();
      const first = locks.lead(
        'reports',
        async (signal) => {
          terms.push('first');
          await untilAborted(signal);
          terms.push('first ended');
        },
        { signal: stop.signal },
      );
      const second = locks.lead('reports', () => Promise.resolve(void terms.push('second')));
      while ((await locks.inspect('reports')).waiters.length + terms.length < 2)
        await new Promise(setImmediate);
      expect(terms).toEqual(['first']);
      stop.abort();
      await Promise.all([first, second]);
      expect(terms).toEqual(['first', 'first ended', 'second']);
    });

    it('leads without a time limit, though holdAtMost is a default', async () => {
      build({ holdAtMost: 60_000 });
      let remaining = 0;
      await locks.lead('reports', (_signal, lease) => Promise.resolve(void (remaining = lease.remaining)));
      expect(remaining).toBe(Infinity);
    });

    it('frees the lock at once, though holdAtLeast is a default', async () => {
      build({ holdAtLeast: 60_000 });
      await locks.lead('reports', () => Promise.resolve());
      expect(await locks.inspect('reports')).toMatchObject({ held: false });
    });

    it('takes its ttl from the defaults', async () => {
      build({ ttl: 30_000, holdAtMost: 5_000 });
      const acquire = jest.spyOn(strategies.get('default'), 'acquire');
      await locks.lead('reports', () => Promise.resolve());
      expect(acquire.mock.calls).toMatchObject([[{ ttl: 30_000 }]]);
    });

    it('applies again when its work fails or the lock is lost', async () => {
      let term = 0;
      await locks.lead(
        'reports',
        async (signal) => {
          term += 1;
          if (term === 1) throw new Error('no paper');
          if (term > 2) return;
          await locks.forceRelease('reports');
          await untilAborted(signal);
        },
        { retryDelay: 1 },
      );
      expect(term).toBe(3);
      expect(log).toHaveBeenCalledTimes(1);
    });

    it('applies again when its store is misconfigured for a while', async () => {
      const terms: string[] = [];
      const strategy = strategies.get('default');
      const error = new LockConfigurationError('Redis drops keys when its memory is full.');
      await locks.lead(
        'reports',
        async () => {
          terms.push('term');
          if (terms.length > 1) return;
          jest.spyOn(strategy, 'acquire').mockRejectedValueOnce(error);
          throw error;
        },
        { retryDelay: 1 },
      );
      expect(terms).toHaveLength(2);
      expect(log).toHaveBeenCalledTimes(2);
    });

    it('stops applying when its signal aborts or the application shuts down', async () => {
      const holder = await locks.acquire('reports');
      const stop = new AbortController();
      const work = jest.fn();
      const stopped = locks.lead('reports', work, { signal: stop.signal });
      const shutDown = locks.lead('reports', work);
      stop.abort();
      await stopped;
      await Promise.all([shutDown, runtime.shutdown.advanceTo('draining'), holder.release()]);
      expect(work).not.toHaveBeenCalled();
    });

    it.each<[object, RegExp]>([
      [{ ttl: 1 }, /ttl must be/],
      [{ retryDelay: 2 ** 31 }, /retryDelay must be .* from 0 to 2147483647, got 2147483648/],
      [{ waitTimes: 1 }, /no option "waitTimes"/],
      [{ strategy: 'nowhere' }, /no lock strategy "nowhere"/],
    ])('refuses %j', async (options, message) => {
      await expect(locks.lead('reports', () => Promise.resolve(), options)).rejects.toThrow(message);
    });
  });
});

function raise(message: string): Observable<never> {
  throw new Error(message);
}

/** As a lock that lives in a database transaction. */
class Transactional extends LockStrategy {
  override readonly traits: LockTraits = { scope: 'shared', order: 'none', fencing: false };
  override readonly resources = ['row'];

  constructor(private readonly commit: () => Promise<void>) {
    super();
  }

  override async acquire({ key }: LockRequest): Promise<StrategyLease> {
    const done = (): Promise<void> => Promise.resolve();
    const { signal } = new AbortController();
    const transaction: LeaseTransaction = { run: (work) => work(), commit: this.commit };
    return { key, token: undefined, signal, remaining: Infinity, transaction, extend: done, release: done };
  }
}
