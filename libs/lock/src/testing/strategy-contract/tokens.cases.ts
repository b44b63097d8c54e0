import type { Lease } from '../../core/call/lease.js';
import type { LockAcquireOptions, LockService } from '../../core/service/lock.service.js';
import type { Arena } from './test-arena.js';
import { outcomeOf, eventually, promise, promiseEqual } from './assertions.js';
import { type ContractCase, everyStrategy } from './contract-case.js';

/** A duration in milliseconds that is long enough not to end during a test. */
const LONG = 60_000;

/**
 * The test cases for `forceRelease(key, { token })`, which frees a lock only if its holder has that fencing token. For a strategy without
 * `forceReleaseByToken`, they only check that the call throws.
 */
export const tokensCases: readonly ContractCase[] = [
  {
    title: 'frees only the holder with the token, or refuses tokens',
    appliesTo: everyStrategy,
    run: async (arena) => {
      const [one, two] = await arena.applications();
      const checks = one.checksTokens
        ? [servesNeighbours, ...(arena.traits.limits ? [keepsReaders] : [])]
        : [refuses];
      for (const check of checks) {
        const calls = new Calls(arena, arena.key(`token-${checks.indexOf(check)}`), one.locks, two.locks);
        await check(calls).finally(() => calls.end());
      }
    },
  },
];

async function refuses(calls: Calls): Promise<void> {
  calls.request();
  const holder = await calls.next();
  promiseEqual('the token is refused', await outcomeOf(calls.force(holder.token ?? 1)), 'LOCK_CONFIGURATION');
  await calls.isUnharmed(holder);
}

/**
 * Checks that `forceRelease(key, { token })` frees only the holder with that fencing token, while the lock passes from waiter to waiter.
 * All waiters are in one process, which is the hard case: a strategy may then pass the lock on without telling its store about the new
 * token.
 */
async function servesNeighbours(calls: Calls): Promise<void> {
  calls.request({ holdAtLeast: LONG });
  const first = await calls.next();
  for (let waiter = 0; waiter < 3; waiter += 1) calls.request();
  promiseEqual('another token frees nothing', await calls.force(Number(first.token) + 1), false);
  await calls.isUnharmed(first);
  await calls.takeFrom(first);

  const second = await calls.next();
  await calls.isLate(first, second);
  await second.release();
  const third = await calls.next();
  await calls.isLate(second, third);
  await calls.takeFrom(third);
  await calls.isLate(third, await calls.next());
}

async function keepsReaders(calls: Calls): Promise<void> {
  calls.request({ shared: true });
  calls.request({ shared: true });
  const [one, other] = [await calls.next(), await calls.next()];
  await calls.takeFrom(one);
  await calls.isLate(one, other);
}

/** A test helper that requests one key several times in one application, and releases those locks by force from a second application. */
class Calls {
  private readonly granted: Lease[] = [];
  private readonly requested: Promise<Lease>[] = [];
  private readonly over = new AbortController();

  constructor(
    private readonly arena: Arena,
    private readonly key: string,
    private readonly own: LockService,
    private readonly other: LockService,
  ) {}

  request(options: LockAcquireOptions = {}): void {
    const requested = this.own.acquire(this.key, {
      waitTime: LONG,
      ttl: LONG,
      signal: this.over.signal,
      ...options,
    });
    this.requested.push(requested);
    requested.then(
      (lease) => this.granted.push(lease),
      () => undefined,
    );
  }

  async next(): Promise<Lease> {
    await eventually('the next call gets the lock', this.arena.patience, () => this.granted.length > 0);
    return this.granted.shift() as Lease;
  }

  /**
   * Releases the lock by force from the second application. The token is passed as a string, as it would be if it was copied from a
   * message.
   */
  force(token: number | undefined): Promise<boolean> {
    return this.arena.soon('forceRelease ends', this.other.forceRelease(this.key, { token: String(token) }));
  }

  async takeFrom(holder: Lease): Promise<void> {
    promiseEqual('the token frees its holder', await this.force(holder.token), true);
    promiseEqual('no extension brings it back', await outcomeOf(holder.extend(2 * LONG)), 'LOCK_LOST');
    promise('its signal aborts', holder.signal.aborted);
    await holder.release();
  }

  async isLate(earlier: Lease, holder: Lease): Promise<void> {
    promiseEqual('the token of an earlier holder frees nothing', await this.force(earlier.token), false);
    await this.isUnharmed(holder);
  }

  /**
   * Asserts that the holder still has its lock: the second application finds the lock busy, and the lease is not lost.
   *
   * It doesn't check that with `extend()`, which would change what is tested. After an extension, `redisLock()` no longer hands the lock
   * directly to a waiter in the same process, and these tests are about that handover.
   */
  async isUnharmed(holder: Lease): Promise<void> {
    const probe = await this.other.tryAcquire(this.key);
    await probe?.release();
    promise('the holder keeps its lock', probe === null && !holder.isLost);
  }

  async end(): Promise<void> {
    this.over.abort();
    await Promise.allSettled(this.requested.map(async (requested) => (await requested).release()));
  }
}
