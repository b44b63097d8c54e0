import { eventually } from '../support/eventually';
import { outcome, lockRequest } from '../support/masters';
import { LockConfigurationError } from '../../libs/lock/src/contracts/lock-error';
import type { LockStrategy } from '../../libs/lock/src/contracts/lock-strategy';
import { leaseLock } from '../../libs/lock/src/stores/leases/lease-lock';
import type { LeaseAnswer, LeaseClaim, LeaseStore } from '../../libs/lock/src/stores/leases/lease-store';

/** What a user's store can do wrong. The contract suites run real stores. */
describe('leaseLock', () => {
  let lock: LockStrategy;
  const takes: string[] = [];
  const releases: string[] = [];

  function open(answer: (claim: LeaseClaim) => Promise<LeaseAnswer>, timeout = '60s'): void {
    const store: LeaseStore = {
      name: 'etcd',
      take: (claim) => (takes.push(claim.owner), answer(claim)),
      renew: () => Promise.resolve(true),
      release: ({ owner }) => Promise.resolve(void releases.push(owner)),
    };
    lock = build(leaseLock(() => store, { timeout }));
  }

  const build = (factory: ReturnType<typeof leaseLock>): LockStrategy =>
    factory({ strategy: 'own', get: <T>() => undefined as T });

  afterEach(async () => {
    await lock?.close?.();
    [takes.length, releases.length] = [0, 0];
  });

  it('is unavailable when the store never answers, and undoes its take', async () => {
    open(() => new Promise(() => undefined), '100ms');
    await expect(lock.acquire(lockRequest())).rejects.toThrow(/unavailable.*no answer within 100 ms.*etcd/);
    expect(releases).toEqual(takes);
  });

  it('tries again under a new owner after a take has failed', async () => {
    open(() => {
      if (takes.length === 1) throw new Error('reset');
      return Promise.resolve({ isTaken: true });
    });
    await lock.acquire(lockRequest({ waitTime: 60_000 }));
    expect([new Set(takes).size, releases]).toEqual([2, [takes[0]]]);
  });

  it('ends a wait at once for an error of configuration', async () => {
    open(() => Promise.reject(new LockConfigurationError('no table')));
    expect(await outcome(lock.acquire(lockRequest({ waitTime: Infinity })))).toBe('LOCK_CONFIGURATION');
  });

  it('gives a non-waiting call the lock that an aborted call before it has left', async () => {
    let grant: ((answer: LeaseAnswer) => void) | undefined;
    open(() => (grant ? Promise.resolve({ isTaken: true }) : new Promise((resolve) => (grant = resolve))));
    const abort = new AbortController();
    const first = outcome(lock.acquire(lockRequest({ key: 'job', signal: abort.signal })));
    const second = outcome(lock.acquire(lockRequest({ key: 'job' })));
    await eventually('the take is on its way', () => grant !== undefined);
    abort.abort(new Error('enough'));
    expect(await first).toBe('enough');
    grant?.({ isTaken: true });
    expect([await second, releases]).toEqual(['granted', [takes[0]]]);
  });

  it('fails no call by a try that another call sent before it', async () => {
    open(() =>
      takes.length > 1
        ? Promise.resolve({ isTaken: true })
        : Promise.resolve().then(() => {
            second = outcome(lock.acquire(lockRequest({ key: 'job' })));
            return new Promise((_, reject) => setImmediate(reject, new Error('read-only')));
          }),
    );
    let second: Promise<string> | undefined;
    expect([await outcome(lock.acquire(lockRequest({ key: 'job' }))), await second]).toEqual([
      'LOCK_UNAVAILABLE',
      'granted',
    ]);
  });

  it.each([
    ['LOCK_BUSY', () => ({ isTaken: false })],
    ['LOCK_UNAVAILABLE', () => Promise.reject(new Error('refused'))],
  ])('asks at most twice for 100 non-waiting calls of one key: %s', async (code, answer) => {
    open(() => new Promise((resolve) => setImmediate(() => resolve(answer()))));
    const outcomes = await Promise.all(
      Array.from({ length: 100 }, () => outcome(lock.acquire(lockRequest({ key: 'job' })))),
    );
    expect(new Set(outcomes)).toEqual(new Set([code]));
    expect(takes.length).toBeLessThanOrEqual(2);
  });

  it('offers only what its store has', () => {
    open(() => Promise.resolve({ isTaken: false }));
    expect(lock).toMatchObject({ traits: { fencing: false }, storeName: 'etcd' });
    expect([typeof lock.inspect, typeof lock.list, typeof lock.forceRelease]).toEqual(
      Array(3).fill('undefined'),
    );
  });

  it('rejects what is no store', () => {
    expect(() => leaseLock({} as never)).toThrow(/needs a function that returns a LeaseStore/);
    expect(() => build(leaseLock(() => ({ take: () => 1 }) as never))).toThrow(/has no renew\(\)/);
  });
});
