import { getEventListeners, once } from 'node:events';
import { setFlagsFromString } from 'node:v8';
import { runInNewContext } from 'node:vm';
import { Logger } from '@nestjs/common';
import { eventually } from 'test/support/eventually';
import {
  LockBusyError,
  LockConfigurationError,
  LockLostError,
  LockNotOwnedError,
  LockUnavailableError,
} from '../../contracts/lock-error.js';
import { LockEvents, LockInstrumentation, type LockEvent } from '../../contracts/lock-events.js';
import { LockStrategyProvider } from './lock-strategy.provider.js';
import {
  LockStrategy,
  type LockRequest,
  type LockStrategyFactory,
  type StrategyLease,
} from '../../contracts/lock-strategy.js';
import { LockTransactions, type TransactionRequest } from '../../contracts/lock-transactions.js';
import { memoryLock } from '../../stores/memory/index.js';
import { currentFrame } from '../call-tree/frames.js';
import { currentLease, type Lease } from '../call/lease.js';
import type { CallSpec } from '../call/call-spec.js';
import { withWaitSignal } from '../context/request-abort-signal.js';
import type { LockExecutor } from './lock-executor.js';
import { LockRuntime } from '../runtime/lock-runtime.js';
import { TransactionCoordinator } from '../../transactions/transaction-coordinator.js';

describe('one call and its locks', () => {
  let events: LockEvents;
  let runtime: LockRuntime;
  let locks: LockExecutor;
  let strategies: LockStrategyProvider;

  beforeEach(() => build());
  afterEach(() => strategies.close());

  function build(
    factory: LockStrategyFactory = memoryLock(),
    transactions?: LockTransactions,
    instrumentation?: LockInstrumentation,
  ): void {
    strategies = new LockStrategyProvider({
      factories: { default: factory },
      resolve: () => undefined as never,
    });
    events = new LockEvents();
    runtime = new LockRuntime({
      strategies,
      events,
      coordinator: new TransactionCoordinator(transactions),
      instrumentation,
    });
    locks = runtime.executor;
  }

  const call = (keys: string | string[], options: CallSpec['options'] = {}): CallSpec => ({
    keys: [keys].flat(),
    label: 'Shop.sell',
    options,
  });

  it('takes further locks in a running method though its client hung up', async () => {
    const client = new AbortController();
    const selling = withWaitSignal(
      () => client.signal,
      () =>
        locks.run(call('stock:1'), () => {
          client.abort(new Error('gone'));
          return locks.run(call('order:1'), () => Promise.resolve('sold'));
        }),
    );
    await expect(selling).resolves.toBe('sold');
  });

  it('forgets the lock inside which a later call was scheduled', async () => {
    let outer: unknown = 'never ran';
    const scheduled = deferred();
    await locks.run(call('poll'), () => {
      setImmediate(() => {
        const again = locks.run(call('poll'), () => Promise.resolve((outer = currentFrame()?.outer)));
        void again.then(scheduled.resolve);
      });
      return Promise.resolve();
    });
    await scheduled.promise;
    expect(outer).toBeUndefined();
  });

  it('keeps no earlier run of a method that schedules itself', async () => {
    const leases: WeakRef<Lease>[] = [];
    const isFirstGone = (): boolean => {
      collectGarbage();
      return leases[0]?.deref() === undefined;
    };
    await new Promise<void>((resolve, reject) => {
      const poll = (): Promise<void> =>
        locks.run(call('poll'), async (lease) => {
          if (leases.push(new WeakRef(lease)) < 5) setImmediate(() => void poll());
          else await eventually('the first lease is collected', isFirstGone).then(resolve, reject);
        });
      void poll();
    });
  });

  describe('re-entry', () => {
    it('keeps the lock for a nested call that is not awaited, until that has ended too', async () => {
      const gate = deferred();
      let nested: Promise<unknown> = Promise.resolve();
      const outer = await locks.run(call('stock:1'), (lease) => {
        nested = locks.run(call('stock:1'), async (inner) => {
          await gate.promise;
          inner.assertHeld();
          expect(currentLease()).toBe(inner);
          return locks.run(call('stock:1', { waitTime: 0 }), () => Promise.resolve('inside'));
        });
        return Promise.resolve(lease);
      });
      expect(outer.isReleased).toBe(true);
      await expect(locks.acquire(call('stock:1', { waitTime: 0 }))).rejects.toBeInstanceOf(LockBusyError);
      gate.resolve();
      await expect(nested).resolves.toBe('inside');
      await (await locks.acquire(call('stock:1', { waitTime: 0 }))).release();
    });

    it('ends for a nested call that is not awaited after the holdAtMost of the call around it', async () => {
      let nested: Promise<unknown> = Promise.resolve();
      await locks.run(call('stock:1', { holdAtMost: 20 }), () => {
        nested = locks.run(call('stock:1'), ({ signal }) => once(signal, 'abort'));
        return Promise.resolve();
      });
      await (await locks.acquire(call('stock:1'))).release();
      await expect(nested).rejects.toMatchObject({ code: 'LOCK_LOST' });
    });

    it('ends after the holdAtMost of a nested call that never ends, once the call around it has ended', async () => {
      await locks.run(call('stock:1'), () => {
        void locks.run(call('stock:1', { holdAtMost: 20 }), () => new Promise(() => undefined));
        return Promise.resolve();
      });
      await (await locks.acquire(call('stock:1'))).release();
    });

    it('keeps the lock for a nested call that still waits for another one', async () => {
      const other = await locks.acquire(call('stock:2'));
      let nested: Promise<unknown> = Promise.resolve();
      await locks.run(call('stock:1'), () => {
        nested = locks.run(call(['stock:1', 'stock:2']), (inner) => Promise.resolve(inner.assertHeld()));
        return Promise.resolve();
      });
      await expect(locks.acquire(call('stock:1', { waitTime: 0 }))).rejects.toBeInstanceOf(LockBusyError);
      await other.release();
      await nested;
      await (await locks.acquire(call('stock:1', { waitTime: 0 }))).release();
    });

    it('ends when the method releases its own lease', async () => {
      await locks.run(call('stock:1'), async (lease) => {
        await lease.release();
        const other = await locks.acquire(call('stock:1', { waitTime: 0 }));
        expect(other.token).not.toBe(lease.token);
        await other.release();
      });
    });

    it('refuses nested calls when the lock is lost', async () => {
      const ran = jest.fn(() => Promise.resolve());
      const outer = locks.run(call('stock:1'), async () => {
        await strategies.get('default').forceRelease?.('stock:1');
        await expect(locks.acquire(call('stock:1'))).rejects.toBeInstanceOf(LockLostError);
        await locks.run(call('stock:1'), ran);
      });
      await expect(outer).rejects.toBeInstanceOf(LockLostError);
      expect(ran).not.toHaveBeenCalled();
    });
  });

  describe('several keys', () => {
    it('takes each of them once, without a deadlock, whatever their order', async () => {
      const turns: string[] = [];
      await Promise.all(
        [...Array(50).keys()].map((number) =>
          locks.run(call(number % 2 ? ['b', 'a', 'b'] : ['a', 'b']), async (lease) => {
            expect(lease.keys).toEqual(['a', 'b']);
            turns.push('in');
            await new Promise(setImmediate);
            turns.push('out');
          }),
        ),
      );
      expect(turns).toHaveLength(100);
      expect(turns.every((turn, place) => turn === (place % 2 ? 'out' : 'in'))).toBe(true);
    });

    it('tells how each lock ended: released, though the next one was busy, or lost', async () => {
      const told: string[] = [];
      for (const name of ['acquired', 'released', 'lost', 'busy'] as const)
        events.on(name, ({ key }) => told.push(`${name} ${key}`));
      const other = await locks.acquire(call('b'));
      await expect(locks.acquire(call(['a', 'b'], { waitTime: 0 }))).rejects.toBeInstanceOf(LockBusyError);
      await other.release();
      const lease = await locks.acquire(call('c', { holdAtMost: 20 }));
      await once(lease.signal, 'abort');
      await lease.release();
      const expected = [
        'acquired b',
        'acquired a',
        'busy b',
        'released a',
        'released b',
        'acquired c',
        'lost c',
      ];
      expect(told).toEqual(expected);
    });

    it('has a token per key, and borrows locks that the caller holds', async () => {
      await locks.run(call('b'), async (outer) => {
        await locks.run(call(['a', 'b'], { waitTime: 0 }), (inner) => {
          expect(inner.tokens.get('b')).toBe(outer.token);
          expect(inner.tokens.get('a')).toBeGreaterThan(outer.token ?? Infinity);
          return Promise.resolve();
        });
        outer.assertHeld();
      });
    });
  });

  describe('a lock with several holders', () => {
    const work = (): Promise<string> => Promise.resolve('done');
    const [shared, exclusive] = [{ shared: true }, { limit: 1 }];

    it('is reentrant for nested calls with the same or a higher limit', async () => {
      const nested = locks.run(call('catalog'), () =>
        locks.run(call('catalog', { limit: 5 }), () =>
          locks.run(call('catalog', shared), () => locks.run(call('catalog', exclusive), work)),
        ),
      );
      await expect(nested).resolves.toBe('done');
    });

    it('refuses a nested call with a lower limit before it waits for another key', async () => {
      const other = await locks.acquire(call('a'));
      const upgrade = locks.run(call('catalog', shared), () =>
        locks.run(call(['a', 'catalog'], { waitTime: 500 }), work),
      );
      await expect(upgrade).rejects.toBeInstanceOf(LockConfigurationError);
      await expect(upgrade).rejects.toThrow(
        /"catalog" can't be locked with limit: 1 by a call whose caller .* holds it with shared: true/,
      );
      await other.release();
    });

    it('refuses a later call of the same transaction with a lower limit', async () => {
      build(undefined, new RecordedTransactions([]));
      const inTransaction = (...limits: CallSpec['options'][]): Promise<void> =>
        locks.run(call('order:1', { transaction: true }), async () => {
          for (const limit of limits) await locks.run(call('catalog', limit), work);
        });
      await inTransaction(exclusive, shared, exclusive);
      await expect(inTransaction({ limit: 5 }, shared, { limit: 2 })).rejects.toThrow(
        /"catalog" can't be locked with limit: 2 .* holds it with limit: 5/,
      );
    });
  });

  describe('what the strategy is asked for', () => {
    let asked: LockRequest[];

    beforeEach(() => {
      asked = [];
      build(() => new FencingStrategy(asked));
    });

    it('is one waitTime for all keys together', async () => {
      const lease = await locks.acquire(call(['a', 'b'], { waitTime: 1_000 }));
      await lease.release();
      expect(asked.map(({ key }) => key)).toEqual(['a', 'b']);
      expect(asked[0]?.waitTime).toBeGreaterThan(990);
      expect(asked[1]?.waitTime).toBeLessThan(985);
    });

    it('is no lease longer than holdAtMost', async () => {
      for (const holdAtMost of [500, 50, 60_000]) {
        await (await locks.acquire(call('a', { ttl: 10_000, holdAtMost }))).release();
      }
      expect(asked.map(({ ttl }) => ttl)).toEqual([500, 100, 10_000]);
    });
  });

  describe('when the lock is busy', () => {
    it('throws by default, and names the key and the time waited', async () => {
      const holder = await locks.acquire(call('stock:1'));
      await expect(locks.run(call('stock:1', { waitTime: 5 }), () => Promise.resolve())).rejects.toThrow(
        /"stock:1" is locked by another call \(waited \d+ ms.*Try again later/,
      );
      await holder.release();
    });

    it('skips the work or calls a function, as whenBusy says', async () => {
      const skipped: string[] = [];
      events.on('skipped', ({ key }) => skipped.push(key));
      const holder = await locks.acquire(call('stock:1'));
      const work = jest.fn(() => Promise.resolve('worked'));
      await expect(locks.run(call('stock:1', { whenBusy: 'skip' }), work)).resolves.toBeUndefined();
      await expect(
        locks.run(call('stock:1', { waitTime: 0, whenBusy: (error) => `busy ${error.key}` }), work),
      ).resolves.toBe('busy stock:1');
      expect(work).not.toHaveBeenCalled();
      expect(skipped).toEqual(['stock:1']);
      await holder.release();
    });

    it('applies whenBusy only to the call that has it', async () => {
      const holder = await locks.acquire(call('inner'));
      const outer = locks.run(call('outer', { whenBusy: 'skip' }), () =>
        locks.run(call('inner', { waitTime: 0 }), () => Promise.resolve()),
      );
      await expect(outer).rejects.toMatchObject({ code: 'LOCK_BUSY', key: 'inner' });
      await holder.release();
    });

    it('stops waiting when the signal around it aborts, and lets a running method finish', async () => {
      const request = new AbortController();
      const holder = await locks.acquire(call('stock:1'));
      const waiting = withWaitSignal(
        () => request.signal,
        () => locks.run(call('stock:1'), () => Promise.resolve()),
      );
      const running = withWaitSignal(
        () => request.signal,
        () =>
          locks.run(call('stock:2'), async () => {
            await new Promise(setImmediate);
            return 'done';
          }),
      );
      request.abort(new Error('the client hung up'));
      await expect(waiting).rejects.toThrow('the client hung up');
      await expect(running).resolves.toBe('done');
      await holder.release();
    });

    it('lets 20 calls wait with one signal without a warning', async () => {
      const warned = jest.spyOn(process, 'emitWarning').mockImplementation();
      const holder = await locks.acquire(call('stock:1'));
      const waiting = withWaitSignal(
        () => new AbortController().signal,
        () =>
          Promise.all(Array.from({ length: 20 }, () => locks.run(call('stock:1'), () => Promise.resolve()))),
      );
      await holder.release();
      await waiting;
      expect(warned).not.toHaveBeenCalled();
      warned.mockRestore();
    });

    it.each(['own', 'inner', 'outer'] as const)(
      'stops waiting at the %s one of several signals',
      async (which) => {
        const ends = {
          own: new AbortController(),
          inner: new AbortController(),
          outer: new AbortController(),
        };
        const holder = await locks.acquire(call('stock:1'));
        const waiting = withWaitSignal(
          () => ends.outer.signal,
          () =>
            withWaitSignal(
              () => ends.inner.signal,
              () => locks.acquire({ ...call('stock:1'), signal: ends.own.signal }),
            ),
        );
        ends[which].abort(new Error(`${which} is over`));
        await expect(waiting).rejects.toThrow(`${which} is over`);
        await holder.release();
      },
    );
  });

  describe('when the lock is lost', () => {
    const losing = async (): Promise<string> => {
      await strategies.get('default').forceRelease?.('stock:1');
      return 'worked';
    };

    it('throws when the method has ended, with the result', async () => {
      const lost = locks.run(call('stock:1'), losing);
      await expect(lost).rejects.toMatchObject({ code: 'LOCK_LOST', key: 'stock:1', result: 'worked' });
      await expect(lost).rejects.toThrow(/don't retry blindly/);
    });

    it('returns the result with whenLost: ignore', async () => {
      await expect(locks.run(call('stock:1', { whenLost: 'ignore' }), losing)).resolves.toBe('worked');
    });

    it('aborts the signal while the method runs, and emits an event', async () => {
      const lost: unknown[] = [];
      events.on('lost', ({ error }) => lost.push(error));
      await locks
        .run(call('stock:1'), async (lease) => {
          await losing();
          expect(lease.signal.aborted).toBe(true);
          expect(() => lease.assertHeld()).toThrow(LockLostError);
        })
        .catch(() => undefined);
      expect(lost).toHaveLength(1);
    });

    it('emits an event for a lock that is lost while the call waits for another', async () => {
      const lost: string[] = [];
      events.on('lost', ({ key }) => lost.push(key));
      const other = await locks.acquire(call('stock:2'));
      const both = locks.run(call(['stock:1', 'stock:2']), () => Promise.resolve());
      await losing();
      await other.release();
      await expect(both).rejects.toBeInstanceOf(LockLostError);
      expect(lost).toContain('stock:1');
    });

    it('emits an event for each lock of the call that was lost, and releases the others', async () => {
      const told: string[] = [];
      for (const name of ['released', 'lost'] as const)
        events.on(name, ({ key }) => told.push(`${name} ${key}`));
      const taken = (key: string): unknown => strategies.get('default').forceRelease?.(key);
      const lease = await locks.acquire(call(['a', 'b', 'c']));
      await taken('a');
      expect(told).toEqual(['lost a']);
      await taken('b');
      expect(told).toEqual(['lost a', 'lost b']);
      await lease.release();
      expect(told).toEqual(['lost a', 'lost b', 'released c']);
    });

    it('emits the event at the release for a listener that came after the loss', async () => {
      const heard = jest.fn();
      const lease = await locks.acquire(call('stock:1'));
      await losing();
      events.on('lost', heard);
      await lease.release();
      expect(heard).toHaveBeenCalledTimes(1);
    });

    it('emits no event for a call that has ended inside an open transaction', async () => {
      build(memoryLock(), new RecordedTransactions([]));
      const heard = jest.fn();
      events.on('lost', heard);
      const selling = locks.run(call('order:1', { transaction: true }), async () => {
        await locks.run(call('stock:1'), () => Promise.resolve());
        await losing();
      });
      await expect(selling).rejects.toBeInstanceOf(LockLostError);
      expect(heard).not.toHaveBeenCalled();
    });

    it('needs one listener on the signal for the event, until the release', async () => {
      events.on('lost', () => undefined);
      const lease = await locks.acquire(call('stock:1'));
      const nested = await lease.run(() => locks.acquire(call('stock:1')));
      expect(getEventListeners(lease.signal, 'abort')).toHaveLength(1);
      await nested.release();
      await lease.release();
      expect(getEventListeners(lease.signal, 'abort')).toHaveLength(0);
    });

    it('rejects with the error of the method', async () => {
      const failing = locks.run(call('stock:1'), async () => {
        await losing();
        throw new Error('sold out');
      });
      await expect(failing).rejects.toThrow('sold out');
    });
  });

  describe('a limited lock', () => {
    it('names its method in the stack of the loss', async () => {
      const overlong = {
        ...call('stock:1', { holdAtMost: 20, whenLost: 'ignore' }),
        label: 'Reports.export',
      };
      const loss = await locks.run(overlong, async ({ signal }) => {
        await new Promise((resolve) => signal.addEventListener('abort', resolve));
        return signal.reason as Error;
      });
      expect(loss.stack).toMatch(/^LockLostError: .*holdAtMost.*\n +at Reports\.export/);
    });

    it('builds no error if it ends in time', async () => {
      // The constructor of each error assigns its name.
      const setName = jest.fn();
      Object.defineProperty(LockLostError.prototype, 'name', { set: setName, configurable: true });
      await locks
        .run(call('stock:1', { holdAtMost: 60_000 }), () => undefined)
        .finally(() => Reflect.deleteProperty(LockLostError.prototype, 'name'));
      expect(setName).not.toHaveBeenCalled();
    });

    it('is released after holdAtMost while the method still runs', async () => {
      const next = deferred();
      const lost: string[] = [];
      events.on('lost', ({ key }) => lost.push(key));
      const overlong = locks.run(call('stock:1', { holdAtMost: 20 }), async (lease) => {
        await new Promise((resolve) => lease.signal.addEventListener('abort', resolve));
        await next.promise;
        expect(() => currentLease()?.assertHeld()).toThrow('held for holdAtMost');
        return 'late';
      });
      await locks.run(call('stock:1'), () => Promise.resolve(next.resolve()));
      await expect(overlong).rejects.toMatchObject({ code: 'LOCK_LOST', result: 'late' });
      expect(lost).toEqual(['stock:1']);
    });

    it('is lost for the calls inside it as well', async () => {
      const running = locks.run(call('stock:1', { holdAtMost: 20 }), () =>
        locks.run(call('stock:1'), async ({ signal }) => {
          await new Promise((resolve) => signal.addEventListener('abort', resolve));
        }),
      );
      await expect(running).rejects.toMatchObject({ code: 'LOCK_LOST' });
    });

    it('lasts longer when it is extended, by a call inside it as well', async () => {
      await locks.run(call('stock:1', { holdAtMost: 60_000 }), async (lease) => {
        await lease.extend(120_000);
        expect(lease.remaining).toBeGreaterThan(60_000);
        await locks.run(call('stock:1'), (inner) => inner.extend(240_000));
        expect(lease.remaining).toBeGreaterThan(120_000);
      });
    });

    it('rejects an extension that the store answers after holdAtMost', async () => {
      const answered = deferred();
      build(() => new FaultyStrategy({ extend: answered.promise }));
      const lease = await locks.acquire(call('stock:1', { holdAtMost: 20 }));
      const extension = lease.extend(60_000);
      await once(lease.signal, 'abort');
      answered.resolve();
      await expect(extension).rejects.toMatchObject({ code: 'LOCK_LOST' });
    });

    it.each([30 * 86_400_000, -1, Number.NaN, Infinity, undefined])(
      'stays as it is when an extension by %p is refused',
      async (duration) => {
        await locks.run(call('stock:1', { holdAtMost: 60_000 }), async (lease) => {
          const extension = lease.extend(duration as number);
          await expect(extension).rejects.toThrow(
            `Lease.extend: duration must be a number of milliseconds from 0 to 2147483647, got ${duration}.`,
          );
          expect(lease.remaining).toBeGreaterThan(0);
          expect(lease.remaining).toBeLessThanOrEqual(60_000);
        });
      },
    );
  });

  describe('a store with faults', () => {
    it('runs without a lock only with whenUnavailable: run, and logs a warning', async () => {
      build(
        () =>
          new FaultyStrategy({ acquire: new LockUnavailableError('no server answers.', { key: 'stock:1' }) }),
      );
      const work = jest.fn((_lease: unknown) => Promise.resolve('worked'));
      const running: boolean[] = [];
      const warn = jest.spyOn(Logger.prototype, 'warn').mockImplementation();
      events.on('unavailable', (event) => running.push(event.running));

      await expect(locks.run(call('stock:1', { whenBusy: 'skip' }), work)).rejects.toBeInstanceOf(
        LockUnavailableError,
      );
      expect(work).not.toHaveBeenCalled();
      await expect(
        locks.run(call('stock:1', { whenUnavailable: 'run' }), async (lease) => {
          expect(() => lease.assertHeld()).toThrow(LockNotOwnedError);
          expect(lease.remaining).toBe(0);
          return work(lease);
        }),
      ).resolves.toBe('worked');
      expect(running).toEqual([false, true]);
      expect(warn).toHaveBeenCalledWith(
        expect.stringMatching(/Shop\.sell runs WITHOUT its lock.*no server answers/),
      );
      warn.mockRestore();
    });

    it('fails to acquire a lock, though calls run without it by default', async () => {
      build(() => new FaultyStrategy({ acquire: new LockUnavailableError('no server answers.') }));
      locks = new LockRuntime({
        coordinator: new TransactionCoordinator(),
        strategies,
        events,
        defaults: { whenUnavailable: 'run' },
      }).executor;
      const running: boolean[] = [];
      events.on('unavailable', (event) => running.push(event.running));
      await expect(locks.acquire(call('stock:1'))).rejects.toBeInstanceOf(LockUnavailableError);
      expect(running).toEqual([false]);
    });

    it("keeps the method's result, or its error, when the release fails", async () => {
      build(() => new FaultyStrategy({ release: new Error('connection reset') }));
      const failures: unknown[] = [];
      events.on('releaseFailed', ({ error }) => failures.push(error));
      await expect(locks.run(call('stock:1'), () => Promise.resolve('sold'))).resolves.toBe('sold');
      await expect(locks.run(call('stock:1'), () => Promise.reject(new Error('sold out')))).rejects.toThrow(
        'sold out',
      );
      expect(failures).toHaveLength(2);
    });
  });

  it('forgets a call that fails before it can ask for the lock', async () => {
    const transactions = new RecordedTransactions([]);
    jest.spyOn(transactions, 'isActive').mockImplementation(() => {
      throw new Error('no data source');
    });
    build(memoryLock(), transactions);
    await expect(locks.acquire(call('stock:1'))).rejects.toThrow('no data source');
    expect(runtime.calls.waiting.first).toBeUndefined();
  });

  it('logs the error of a listener, and goes on with the call and the other listeners', async () => {
    const log = jest.spyOn(Logger.prototype, 'error').mockImplementation();
    const heard: string[] = [];
    const error = new RangeError('of the listener');
    events.on('acquired', () => {
      throw error;
    });
    const rejects = (): unknown => Promise.reject(error);
    events.on('released', rejects);
    events.on('acquired', ({ key }) => heard.push(key));
    await expect(locks.run(call('stock:1'), () => Promise.resolve('sold'))).resolves.toBe('sold');
    expect(heard).toEqual(['stock:1']);
    expect(log.mock.calls).toEqual([
      [`A listener of the lock event "acquired" failed. ${error.stack}`, error],
      [`A listener of the lock event "released" failed. ${error.stack}`, error],
    ]);
    log.mockRestore();
  });

  it('calls the instrumentation for each wait and each hold, with the outcome', async () => {
    const spans: string[] = [];
    build(memoryLock(), undefined, new RecordedInstrumentation(spans));
    await locks.run(call('stock:1'), () => Promise.resolve(spans.push('work')));
    const holder = await locks.acquire(call('stock:2'));
    await locks.run(call('stock:2', { waitTime: 0 }), () => Promise.resolve()).catch(() => undefined);
    await holder.release();
    expect(spans).toEqual([
      'wait stock:1',
      'hold stock:1',
      'work',
      'held stock:1',
      'wait stock:2',
      'wait stock:2',
      'failed stock:2: LOCK_BUSY',
    ]);
  });

  describe('a lock that is a transaction', () => {
    let log: string[];

    beforeEach(() => {
      log = [];
      build(() => new TransactionStrategy(log));
    });

    const overdue = ({ signal }: Lease): Promise<unknown> =>
      signal.aborted ? Promise.resolve() : once(signal, 'abort');
    const fails = (): Promise<never> => Promise.reject(new Error('sold out'));

    it('is committed when the method has ended', async () => {
      await expect(locks.run(call('stock:1'), () => Promise.resolve('sold'))).resolves.toBe('sold');
      expect(log).toEqual(['commit']);
    });

    it('fails the call whose method released it', async () => {
      const selling = locks.run(call('stock:1'), (lease) => lease.release());
      await expect(selling).rejects.toMatchObject({ code: 'LOCK_NOT_OWNED' });
      expect(log).toEqual(['rollback']);
    });

    it('fails the call after holdAtMost, also with whenLost: ignore', async () => {
      const selling = locks.run(call('stock:1', { holdAtMost: 20, whenLost: 'ignore' }), overdue);
      await expect(selling).rejects.toMatchObject({ code: 'LOCK_LOST' });
      expect(log).toEqual(['rollback']);
    });

    it('fails the call in which other work of the lease has failed', async () => {
      const selling = locks.run(call('stock:1'), (lease) => lease.run(fails).catch(() => 'sold'));
      await expect(selling).rejects.toMatchObject({ code: 'LOCK_NOT_OWNED' });
      expect(log).toEqual(['rollback']);
    });

    it('fails the release after holdAtMost if its work was done', async () => {
      const lease = await locks.acquire(call('stock:1', { holdAtMost: 20 }));
      await lease.run(() => Promise.resolve());
      await overdue(lease);
      await expect(lease.release()).rejects.toMatchObject({ code: 'LOCK_LOST' });
      expect(log).toEqual(['rollback']);
    });

    it('releases without an error if its work has failed, or there was none', async () => {
      for (const work of [fails, undefined]) {
        const lease = await locks.acquire(call('stock:1', { holdAtMost: 20 }));
        if (work !== undefined) await expect(lease.run(work)).rejects.toThrow('sold out');
        await overdue(lease);
        await lease.release();
      }
      expect(log).toEqual(['rollback', 'rollback']);
    });
  });

  describe('a transaction', () => {
    let log: string[];

    beforeEach(() => {
      log = [];
      build(memoryLock(), new RecordedTransactions(log));
      events.on('acquired', ({ key }) => log.push(`acquire ${key}`));
    });

    const heldAtCommit = async (key: string): Promise<boolean> => {
      return (await strategies.get('default').inspect?.(key))?.held === true;
    };

    it('is committed before the lock is released', async () => {
      events.on('released', ({ key }) => log.push(`release ${key}`));
      await locks.run(call('stock:1', { transaction: true }), () => Promise.resolve(log.push('run')));
      expect(log).toEqual(['acquire stock:1', 'begin', 'run', 'commit', 'release stock:1']);
    });

    it('is fenced by the tokens of its locks, borrowed ones included', async () => {
      const requests: TransactionRequest[] = [];
      const transactions = new RecordedTransactions(log, requests);
      build(() => new FencingStrategy([]), transactions);
      await locks.run(call(['a', 'b'], { transaction: true }), () =>
        locks.run(call('b', { transaction: true }), () => Promise.resolve()),
      );
      const [a, b] = [
        { key: 'a', token: 1 },
        { key: 'b', token: 2 },
      ];
      expect(requests.map(({ fences }) => fences)).toEqual([[a, b], [b]]);
    });

    it('is committed after a nested call that is not awaited', async () => {
      const slowly = () => new Promise((resolve) => setTimeout(resolve, 20)).then(() => log.push('nested'));
      await locks.run(call('stock:1', { transaction: true }), () => void locks.run(call('stock:1'), slowly));
      expect(log).toEqual(['acquire stock:1', 'begin', 'nested', 'commit']);
    });

    it('is rolled back when its method has released the lock', async () => {
      const selling = locks.run(call('stock:1', { transaction: true }), (lease) => lease.release());
      await expect(selling).rejects.toMatchObject({ code: 'LOCK_NOT_OWNED' });
      expect(log.at(-1)).toBe('rollback');
    });

    it('is rolled back when the method throws', async () => {
      const failing = locks.run(call('stock:1', { transaction: true }), () =>
        Promise.reject(new Error('sold out')),
      );
      await expect(failing).rejects.toThrow('sold out');
      expect(log).toEqual(['acquire stock:1', 'begin', 'rollback']);
    });

    it('runs its calls one at a time when they want the same lock', async () => {
      let inside = 0;
      await locks.run(call('order:1', { transaction: true }), () =>
        Promise.all(
          [1, 2, 3].map(() =>
            locks.run(call('stock:1'), async () => {
              inside += 1;
              expect(inside).toBe(1);
              await new Promise(setImmediate);
              inside -= 1;
            }),
          ),
        ),
      );
      expect(log.filter((line) => line === 'acquire stock:1')).toHaveLength(3);
    });

    it('is rolled back when a lock that was taken inside it is lost', async () => {
      const outer = locks.run(call('order:1', { transaction: true }), async () => {
        await locks.run(call('stock:1', { whenLost: 'ignore' }), () => Promise.resolve());
        await strategies.get('default').forceRelease?.('stock:1');
      });
      await expect(outer).rejects.toMatchObject({ code: 'LOCK_LOST', key: 'stock:1' });
      expect(log.at(-1)).toBe('rollback');
    });

    it('succeeds when the lock is lost after the commit', async () => {
      const transactions = new RecordedTransactions(log);
      build(memoryLock(), transactions);
      transactions.afterCommit = async () => {
        await strategies.get('default').forceRelease?.('stock:1');
      };
      const selling = locks.run(call('stock:1', { transaction: true }), () => Promise.resolve('sold'));
      await expect(selling).resolves.toBe('sold');
    });

    it('keeps its lock beyond holdAtMost while the commit is under way', async () => {
      const transactions = new RecordedTransactions(log);
      build(memoryLock(), transactions);
      const [committing, answered] = [deferred(), deferred()];
      transactions.afterCommit = () => {
        committing.resolve();
        return answered.promise;
      };
      const lost = deferred();
      events.on('lost', () => lost.resolve());
      const selling = locks.run(call('stock:1', { transaction: true, holdAtMost: 1_000 }), () =>
        Promise.resolve('sold'),
      );
      await Promise.all([committing.promise, lost.promise]);
      await expect(locks.acquire(call('stock:1', { waitTime: 0 }))).rejects.toBeInstanceOf(LockBusyError);
      answered.resolve();
      await expect(selling).resolves.toBe('sold');
      expect(await heldAtCommit('stock:1')).toBe(false);
    });

    it('keeps the lock of the call around it while its commit is under way', async () => {
      const transactions = new RecordedTransactions(log);
      build(memoryLock(), transactions);
      const [commit, lost] = [deferred(), deferred()];
      transactions.afterCommit = () => commit.promise;
      events.on('lost', () => lost.resolve());
      const selling = locks.run(call('stock:1', { holdAtMost: 1_000, whenLost: 'ignore' }), () =>
        locks.run(call('stock:1', { transaction: true }), () => Promise.resolve('sold')),
      );
      await lost.promise;
      await expect(locks.acquire(call('stock:1', { waitTime: 0 }))).rejects.toBeInstanceOf(LockBusyError);
      commit.resolve();
      await expect(selling).resolves.toBe('sold');
      expect(await heldAtCommit('stock:1')).toBe(false);
    });

    it("keeps the method's result and releases the other locks when one release fails", async () => {
      const released: string[] = [];
      build(
        () => new FaultyStrategy({ release: new Error('cut off') }, released),
        new RecordedTransactions(log),
      );
      const failures: LockEvent[] = [];
      events.on('releaseFailed', (event) => failures.push(event));
      const selling = locks.run(call('order:1', { transaction: true }), async () => {
        await locks.run(call('stock:1'), () => Promise.resolve());
        await locks.run(call('stock:2'), () => Promise.resolve());
        return 'sold';
      });
      await expect(selling).resolves.toBe('sold');
      expect(released).toEqual(['stock:2', 'stock:1', 'order:1']);
      expect(failures.map(({ key }) => key)).toEqual(['stock:2', 'stock:1', 'order:1']);
    });

    it('lets an un-awaited call keep its lock after the commit', async () => {
      const gate = deferred();
      let leftBehind: Promise<void> = Promise.resolve();
      await locks.run(call('order:1', { transaction: true }), async () => {
        const inside = deferred();
        leftBehind = locks.run(call('stock:1'), () => {
          inside.resolve();
          return gate.promise;
        });
        await inside.promise;
      });
      expect(await heldAtCommit('stock:1')).toBe(true);
      gate.resolve();
      await leftBehind;
      expect(await heldAtCommit('stock:1')).toBe(false);
    });
  });
});

setFlagsFromString('--expose-gc');
const collectGarbage = runInNewContext('gc') as () => void;

/** A strategy whose store fails where it is told to. */
class FaultyStrategy extends LockStrategy {
  override readonly traits = { scope: 'shared', order: 'none', fencing: false } as const;

  constructor(
    private readonly faults: {
      readonly acquire?: Error;
      readonly extend?: Promise<void>;
      readonly release?: Error;
    },
    private readonly released: string[] = [],
  ) {
    super();
  }

  override acquire({ key }: LockRequest): Promise<StrategyLease> {
    const { acquire, extend = Promise.resolve(), release } = this.faults;
    if (acquire !== undefined) return Promise.reject(acquire);
    return Promise.resolve({
      key,
      token: undefined,
      signal: new AbortController().signal,
      remaining: 1_000,
      extend: () => extend,
      release: () => {
        this.released.push(key);
        return release === undefined ? Promise.resolve() : Promise.reject(release);
      },
    });
  }
}

/** Grants every request after 20 ms, with tokens that rise, and records the requests. */
class FencingStrategy extends LockStrategy {
  override readonly traits = { scope: 'shared', order: 'none', fencing: true } as const;

  constructor(private readonly asked: LockRequest[]) {
    super();
  }

  override async acquire(request: LockRequest): Promise<StrategyLease> {
    const token = this.asked.push(request);
    await new Promise((resolve) => setTimeout(resolve, 20));
    const done = (): Promise<void> => Promise.resolve();
    const { signal } = new AbortController();
    return { key: request.key, token, signal, remaining: 1_000, extend: done, release: done };
  }
}

/** Its locks are transactions. Writes down how each ends. */
class TransactionStrategy extends LockStrategy {
  override readonly traits = { scope: 'shared', order: 'none', fencing: false } as const;

  constructor(private readonly log: string[]) {
    super();
  }

  override acquire({ key }: LockRequest): Promise<StrategyLease> {
    let isOpen = true;
    const end = (how: string): Promise<void> => {
      if (isOpen) this.log.push(how);
      isOpen = false;
      return Promise.resolve();
    };
    return Promise.resolve({
      key,
      token: undefined,
      signal: new AbortController().signal,
      remaining: 1_000,
      transaction: { run: (work) => work(), commit: () => end('commit') },
      extend: () => Promise.resolve(),
      release: () => end('rollback'),
    });
  }
}

/** Writes down in which order a transaction goes through its steps. */
class RecordedTransactions extends LockTransactions {
  /** What happens between the commit and the answer to it. */
  afterCommit: () => Promise<void> = () => Promise.resolve();

  constructor(
    private readonly log: string[],
    private readonly requests: TransactionRequest[] = [],
  ) {
    super();
  }

  override async run<T>(request: TransactionRequest, work: () => Promise<T>): Promise<T> {
    this.requests.push(request);
    const { signal } = request;
    this.log.push('begin');
    try {
      const result = await work();
      signal.throwIfAborted();
      this.log.push('commit');
      await this.afterCommit();
      return result;
    } catch (error) {
      this.log.push('rollback');
      throw error;
    }
  }

  override isActive(): boolean {
    return false;
  }
}

/** Writes down the halves of a call. */
class RecordedInstrumentation extends LockInstrumentation {
  constructor(private readonly spans: string[]) {
    super();
  }

  override wait<T>({ key }: LockEvent, waiting: () => Promise<T>): Promise<T> {
    this.spans.push(`wait ${key}`);
    return waiting().catch((error: { code?: string }) => {
      this.spans.push(`failed ${key}: ${error.code}`);
      throw error;
    });
  }

  override async hold<T>({ key }: LockEvent, work: () => Promise<T>): Promise<T> {
    this.spans.push(`hold ${key}`);
    try {
      return await work();
    } finally {
      this.spans.push(`held ${key}`);
    }
  }
}

function deferred(): { readonly promise: Promise<void>; readonly resolve: () => void } {
  let resolve: () => void = () => undefined;
  const promise = new Promise<void>((settle) => (resolve = settle));
  return { promise, resolve };
}
