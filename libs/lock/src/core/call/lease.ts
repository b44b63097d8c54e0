/** What the application sees of a held lock: `Lease`, and `currentLease()`, which finds it. The state is in `locked-call.ts`. */
import { readDuration } from '../../contracts/options/lock-options.js';
import { currentFrame, type TreeNode } from '../call-tree/frames.js';
import type { Hold } from '../call-tree/hold.js';
import type { TimeLimit } from '../call-tree/hold-at-most-timer.js';
import type { HoldingCall } from './holding-call.js';

/**
 * The locked call that a {@link Lease} stands for. The lease's methods and getters delegate to it.
 *
 * @internal
 */
export interface LeasedCall extends HoldingCall {
  readonly key: string;
  readonly lease: Lease;
  readonly signalOfLease?: AbortSignal;
  holdOf(key: string): Hold | undefined;
  run<T>(work: () => Promise<T>): Promise<T>;
  release(): Promise<void>;
}

/**
 * A lock that is held, or several. Release it, or let `await using` do so.
 *
 * With a strategy whose lock is a database transaction (`typeormLock`), {@link Lease.run} writes in that transaction.
 * The release commits it if all of the work succeeded, and rolls it back otherwise.
 *
 * @publicApi
 */
export class Lease implements AsyncDisposable {
  readonly keys: readonly string[];

  /** @internal */
  constructor(private readonly call: LeasedCall) {
    this.keys = call.keys;
  }

  /** The key, or the first one of several. */
  get key(): string {
    return this.call.key;
  }

  /**
   * The fencing token of the first key: a number that rises with each new holder of the lock, so that a database can reject the writes of
   * an outdated holder. Undefined if the strategy has no tokens.
   */
  get token(): number | undefined {
    return this.call.holdOf(this.key)?.granted.lease.token;
  }

  /** The fencing token of each key that has one. */
  get tokens(): ReadonlyMap<string, number> {
    const tokens = new Map<string, number>();
    for (const key of this.keys) {
      const token = this.call.holdOf(key)?.granted.lease.token;
      if (token !== undefined) tokens.set(key, token);
    }
    return tokens;
  }

  /**
   * Aborts with a `LockLostError` as its reason when the lock is lost. Pass it to `fetch` and other cancellable calls. A
   * release does not abort it: un-awaited work learns of the release by {@link Lease.assertHeld}.
   */
  get signal(): AbortSignal {
    return this.call.signalOfLease ?? this.call.signal;
  }

  /** Milliseconds until the lock expires unless it is renewed. 0 after a loss or a release, and if the method runs without its lock. */
  get remaining(): number {
    if (this.call.holds.length === 0 || this.isReleased || this.isLost) return 0;
    return Math.min(
      ...this.call.holds.map(({ granted }) => granted.lease.remaining),
      ...this.timeLimits.map(({ remaining }) => remaining),
    );
  }

  /** Whether this lease was released. A nested lease that reuses an outer lock is also released when that outer lock is. */
  get isReleased(): boolean {
    return !this.call.isHolding;
  }

  /** Whether the lock was lost before it was released. */
  get isLost(): boolean {
    return this.call.isLost;
  }

  /**
   * Makes the lock last for at least this long from now, beyond `holdAtMost` too. Never shortens it.
   *
   * @param time - milliseconds, or text such as `'5m'`. At most 24 days.
   * @throws {LockConfigurationError} the duration is out of its range.
   * @throws {LockNotOwnedError} the lease was released.
   * @throws {LockLostError} the lock was lost.
   * @throws {LockUnavailableError} the store did not answer.
   */
  async extend(time: number | string): Promise<void> {
    const duration = readDuration('Lease.extend', 'duration', time);
    this.assertHeld();
    await Promise.all(this.call.holds.map(({ granted }) => granted.lease.extend(duration)));
    this.assertHeld();
    for (const limit of this.timeLimits) limit.extend(duration);
  }

  /**
   * Throws unless the lock is held. The check is cheap, so make it before each step that can't be undone.
   *
   * @throws {LockNotOwnedError} the lease was released, or the method runs without a lock (`whenUnavailable: 'run'`).
   * @throws {LockLostError} the lock was lost.
   */
  assertHeld(): void {
    this.call.assertHeld();
  }

  /**
   * Runs work inside the lock. Calls that the work makes can take the same lock again.
   *
   * If the lock has a transaction, as with `typeormLock()`, the work's queries join it. `run` then also rejects if that transaction will be
   * rolled back. That happens if the lease ends before the work does, or if other work inside the lease has failed.
   */
  run<T>(work: () => Promise<T>): Promise<T> {
    return this.call.run(work);
  }

  /**
   * Releases the lock. A second call does nothing.
   *
   * The lock can last longer in two cases:
   * - Nested calls for the same key are still running. The last of them releases the lock. With `typeormLock()`, which locks inside a
   *   database transaction, the commit waits for those calls instead.
   * - The lock is exclusive, and was taken inside a transactional call or a `transaction()` callback. It lasts until that transaction ends.
   *
   * @throws only if the lock has its own transaction, as with `typeormLock()`: the commit failed although the work succeeded, or an ORM
   *   subscriber threw after the commit.
   */
  release(): Promise<void> {
    return this.call.release();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.release();
  }

  /** The timers that end this lease when `holdAtMost` is over: its own, and those of the outer calls whose locks it reuses. */
  private get timeLimits(): readonly TimeLimit[] {
    return this.call.holds.flatMap(({ timeLimits }) => timeLimits);
  }
}

/**
 * Returns the lease of the lock that the running code is inside: the innermost lock, or the one on `key`. That lock may have been lost.
 *
 * Returns undefined outside every lock, and in un-awaited code that has outlived its lock. So `currentLease()?.assertHeld()` passes in
 * those places. Use `assertLocked()` to throw there.
 *
 * @publicApi
 */
export function currentLease(key?: string): Lease | undefined {
  for (let frame = currentFrame(); frame !== undefined; frame = frame.outer) {
    const call = frame.node;
    if (!isLeasedCall(call)) continue;
    if ((call.isHolding || call.isLost) && (key === undefined || call.keys.includes(key))) return call.lease;
  }
  return undefined;
}

function isLeasedCall(node: TreeNode): node is LeasedCall {
  return node.kind === 'call';
}
