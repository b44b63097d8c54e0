import { AdmissionQueue } from './admission-queue.js';
import { ResponseTimeout, type WaitLimit } from '../internals/call-wait-limit.js';

/**
 * Keeps the pool's last connection free, by delaying a locked call that would take it for its transaction. Locked methods may await work
 * that needs another connection, as in `await outsideLocks(…)`. If they occupied all connections, that work would wait for ever.
 *
 * The delay never fails a call, and doesn't use up its `waitTime`. The delayed call takes the last connection after all in these cases:
 *
 * - No other locked call has ended for five seconds, so the others may be waiting for this one. A third of the `waitTime` is used instead
 *   if that is shorter.
 * - The delay has lasted a whole `waitTime`. With `typeormLock()` that is the decorator's option. Otherwise it is the option of
 *   `typeormTransactions()`.
 * - The delay has lasted a tenth of `holdAtMost`, the call's maximum time with its lock. With `redisLock()` or `sqlLock()`, the call
 *   already holds its lock during the delay.
 *
 * A call is not delayed at all if it was started by a locked method that has a connection. The last connection is meant for such work.
 */
export class PoolReserve {
  private readonly waiters = new AdmissionQueue();
  private calls = 0;
  /** When a locked call last gave up its connection while other calls were waiting here, by `performance.now()`. */
  private leftAt = -Infinity;

  constructor(private readonly poolSize: () => number) {}

  /** Admits a call at once, unless it would take the last connection. Each admitted call must later call {@link leave}. */
  tryEnter(): boolean {
    const size = this.poolSize();
    if (size >= MIN_POOL_SIZE && this.calls >= size - 1) return false;
    this.calls += 1;
    return true;
  }

  /**
   * Waits until the call is admitted, which happens after `limit` milliseconds at the latest.
   *
   * @param arrivedAt - when the call began to wait for its lock
   * @throws the abort's reason, if the wait is aborted. The call must not call {@link leave} then.
   */
  async enter(wait: WaitLimit, limit: number, arrivedAt = performance.now()): Promise<void> {
    const since = performance.now();
    const standstill = Math.min(MAX_STANDSTILL_MS, wait.leftToReachDatabase / 3);
    const left = (): number =>
      Math.min(since + limit, Math.max(since, this.leftAt) + standstill) - performance.now();
    let admit: () => void = () => undefined;
    const admitted = new Promise<void>((resolve) => this.waiters.add((admit = resolve), arrivedAt));
    while (this.waiters.has(admit) && left() > 0) {
      await wait.until(admitted, left()).catch((error: unknown) => {
        if (error instanceof ResponseTimeout) return;
        if (!this.waiters.delete(admit)) this.leave();
        throw error;
      });
    }
    if (this.waiters.delete(admit)) this.calls += 1;
    wait.prolong(performance.now() - since);
  }

  leave(): void {
    this.calls -= 1;
    if (this.waiters.size === 0) return;
    this.leftAt = performance.now();
    if (this.tryEnter()) this.waiters.admitNext();
  }
}

/** The smallest pool in which locked calls leave one connection free for other work. In a smaller pool, they would run one at a time. */
const MIN_POOL_SIZE = 3;

/**
 * If no locked call has ended for this long, a waiting call takes the pool's last connection, which is otherwise kept free. So a call that
 * runs for longer can't count on a free connection for its work in `outsideLocks()`.
 */
const MAX_STANDSTILL_MS = 5_000;
