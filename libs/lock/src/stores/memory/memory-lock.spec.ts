import 'reflect-metadata';
import {
  LockBusyError,
  LockConfigurationError,
  LockLostError,
  LockShutdownError,
} from '../../contracts/lock-error.js';
import type { LockRequest, LockStrategy } from '../../contracts/lock-strategy.js';
import { memoryLock } from './memory-lock.js';

describe('the lock in memory', () => {
  let locks: LockStrategy;

  beforeEach(() => (locks = memoryLock()({ strategy: 'memory', get: () => undefined as never })));
  afterEach(() => locks.close?.());

  const request = (key: string, more: Partial<LockRequest> = {}): LockRequest => ({
    key,
    waitTime: 1_000,
    ttl: 1_000,
    holdAtLeast: 0,
    ...more,
  });

  it.each<[object, RegExp]>([
    [{ ttl: 5_000 }, /memoryLock: there is no option "ttl"/],
    [{ resources: 7 }, /resources must be a list.*got 7/],
  ])('refuses the options %j', (options, message) => {
    expect(() => memoryLock(options)).toThrow(LockConfigurationError);
    expect(() => memoryLock(options)).toThrow(message);
  });

  it('remembers 1,000 keys without holders and waiters at most', async () => {
    for (let id = 0; id < 2_000; id += 1) await (await locks.acquire(request(`stock:${id}`))).release();
    const lease = await locks.acquire(request('busy'));
    await expect(locks.acquire(request('busy', { waitTime: 0 }))).rejects.toBeInstanceOf(LockBusyError);
    await lease.release();
    expect((locks as unknown as { locks: Map<string, unknown> }).locks.size).toBe(1_000);
  });

  it('keeps a lock closed for holdAtLeast after its release, and hands it off then', async () => {
    const takenAt = performance.now();
    const lease = await locks.acquire(request('settle', { holdAtLeast: 1_000 }));
    await lease.release();
    await expect(locks.acquire(request('settle', { waitTime: 0 }))).rejects.toBeInstanceOf(LockBusyError);
    const next = await locks.acquire(request('settle', { waitTime: 60_000 }));
    expect(performance.now() - takenAt).toBeGreaterThanOrEqual(995);
    await next.release();
  });

  it('rejects waiters at the shutdown, and gives free locks until the end', async () => {
    const lease = await locks.acquire(request('stock:1'));
    const waiting = locks.acquire(request('stock:1'));
    locks.rejectWaiters?.();
    await expect(waiting).rejects.toBeInstanceOf(LockShutdownError);
    expect(lease.signal.aborted).toBe(false);
    await (await locks.acquire(request('stock:2'))).release();
    await locks.close?.();
    await expect(locks.acquire(request('stock:2'))).rejects.toThrow(/shutting down/);
  });

  it('ends a deadlock of two calls when the shorter wait is over', async () => {
    const leases = [await locks.acquire(request('left')), await locks.acquire(request('right'))] as const;
    const impatient = locks.acquire(request('right', { waitTime: 50 }));
    const patient = locks.acquire(request('left', { waitTime: 20_000 }));
    await expect(impatient).rejects.toBeInstanceOf(LockBusyError);
    await leases[0].release();
    await (await patient).release();
    await leases[1].release();
    expect(await locks.inspect?.('left')).toMatchObject({ held: false });
    expect(await locks.inspect?.('right')).toMatchObject({ held: false });
  });

  it('serves one waiter when a lock is released by force twice at once', async () => {
    await locks.acquire(request('stock:1'));
    const waiting = [1, 2].map(() => locks.acquire(request('stock:1')));
    const released = ['stock:1', 'stock:1'].map(async (name) => locks.forceRelease?.(name));
    expect(await Promise.all(released)).toEqual([true, false]);
    const first = await waiting[0];
    expect(await locks.inspect?.('stock:1')).toMatchObject({
      holders: [{ token: first?.token }],
      waiters: ['waiter 1'],
    });
    await first?.release();
    await (await waiting[1])?.release();
  });

  it('lets no further call in when a forced release makes one holder release the other', async () => {
    const shared = request('stock:1', { limit: 2 });
    const [first, second] = [await locks.acquire(shared), await locks.acquire(shared)];
    first.signal.addEventListener('abort', () => void second.release());
    const waiting = [1, 2, 3, 4].map(() => locks.acquire(shared));
    await locks.forceRelease?.('stock:1');
    const next = [await waiting[0], await waiting[1]];
    expect(await locks.inspect?.('stock:1')).toMatchObject({
      holders: next.map((lease) => ({ token: lease?.token })),
      waiters: ['waiter 1', 'waiter 2'],
    });
    for (const lease of waiting) await (await lease).release();
  });

  it('releases by force a lock that was granted in the same turn', async () => {
    const taking = locks.acquire(request('stock:1'));
    expect(await locks.forceRelease?.('stock:1')).toBe(true);
    const next = await locks.acquire(request('stock:1', { waitTime: 0 }));
    expect((await taking).signal.reason).toBeInstanceOf(LockLostError);
    await (await taking).release();
    await expect(locks.acquire(request('stock:1', { waitTime: 0 }))).rejects.toBeInstanceOf(LockBusyError);
    await next.release();
  });

  it('ignores a forced release during a hand-off', async () => {
    const holder = await locks.acquire(request('stock:1'));
    const taking = locks.acquire(request('stock:1'));
    void holder.release();
    expect(await locks.forceRelease?.('stock:1')).toBe(false);
    await expect(locks.acquire(request('stock:1', { waitTime: 0 }))).rejects.toBeInstanceOf(LockBusyError);
    await (await taking).release();
  });

  it('rejects a waiter whose grant was on its way when the application ended', async () => {
    const holder = await locks.acquire(request('stock:1'));
    const next = locks.acquire(request('stock:1'));
    void holder.release();
    await locks.close?.();
    await expect(next).rejects.toBeInstanceOf(LockShutdownError);
    expect((await locks.inspect?.('stock:1'))?.held).toBe(false);
  });

  it('aborts the signal of a holder when the application ends', async () => {
    const { signal } = await locks.acquire(request('stock:1'));
    await locks.close?.();
    expect(signal.reason).toMatchObject({ code: 'LOCK_LOST', key: 'stock:1' });
  });
});
