import { AdmissionQueue } from './admission-queue.js';
import { ResponseTimeout, type WaitLimit } from '../internals/call-wait-limit.js';

/**
 * Keeps the pool's last connection free of locked calls with a transaction. Such a call may await work that needs another connection, as in
 * `await outsideLocks(…)`. If locked calls had all connections, that work would wait for ever.
 *
 * This only delays a call, and never fails it or uses up its wait time. A call requests the last connection anyway in these cases:
 *
 * - No other call has ended for five seconds, or for a third of the `waitTime` if that is shorter. The others may be waiting for this call.
 * - The call has waited here for its `waitTime`. With `typeormLock()` that is the decorator's option, and otherwise the option of
 *   `typeormTransactions()`.
 * - The call has waited here for a tenth of its `holdAtMost`. With `redisLock()` or `sqlLock()`, it already holds its lock while it waits.
 * - Another call that has a connection has started this call. The last connection is meant for such work, so there is no delay.
 */
export class PoolReserve {
  private readonly waiters = new AdmissionQueue();
  private calls = 0;
  /** When a call last ended, by `performance.now()`. */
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

/** In a smaller pool, no connection is kept free, because that would make all locked calls run one at a time. */
const MIN_POOL_SIZE = 3;

/**
 * If no locked call has ended for this long, a waiting call takes the pool's last connection, which is otherwise kept free. So a call that
 * runs for longer can't count on a free connection for its work in `outsideLocks()`.
 */
const MAX_STANDSTILL_MS = 5_000;
