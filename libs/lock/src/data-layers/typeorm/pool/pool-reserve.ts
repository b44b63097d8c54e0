import { Admissions } from './admissions.js';
import { AnswerTimeout, type WaitLimit } from '../internals/wait-limit.js';

/**
 * Makes the transactional calls of one pool leave its last connection free. A call may await work outside its transaction, and that
 * work would wait for ever if calls had all connections.
 *
 * The reserve only delays a call, and never fails it. A call asks the pool anyway, with all of its wait time left:
 *
 * - if no other call has ended for a while, because the others may be long, or may wait for this one;
 * - if it has waited here for as long as it may;
 * - at once if a call that has a connection has started it, because that is the work that the reserve is for.
 *
 * "A while" is five seconds, or a third of the `waitTime` if that is shorter. A call may wait here for its `waitTime`: the decorator's
 * with `typeormLock()`, and otherwise that of `typeormTransactions()`. It waits at most a tenth of its `holdAtMost`, because with
 * `redisLock()` or `sqlLock()` it already holds its lock.
 */
export class PoolReserve {
  private readonly waiters = new Admissions();
  private calls = 0;
  /** When a call last ended, by `performance.now()`. */
  private leftAt = -Infinity;

  constructor(private readonly poolSize: () => number) {}

  /** Counts a call if that leaves the reserve free. Each call that is counted must {@link leave}. */
  tryEnter(): boolean {
    const size = this.poolSize();
    if (size >= MIN_POOL_SIZE && this.calls >= size - 1) return false;
    this.calls += 1;
    return true;
  }

  /**
   * Counts a call, after `limit` milliseconds at the latest.
   *
   * @param arrivedAt - when the call began to wait for its lock
   * @throws the wait was aborted. The call is not counted then.
   */
  async enter(wait: WaitLimit, limit: number, arrivedAt = performance.now()): Promise<void> {
    const since = performance.now();
    const standstill = Math.min(MAX_STANDSTILL_MS, wait.leftToReach / 3);
    const left = (): number =>
      Math.min(since + limit, Math.max(since, this.leftAt) + standstill) - performance.now();
    let admit: () => void = () => undefined;
    const admitted = new Promise<void>((resolve) => this.waiters.add((admit = resolve), arrivedAt));
    while (this.waiters.has(admit) && left() > 0) {
      await wait.until(admitted, left()).catch((error: unknown) => {
        if (error instanceof AnswerTimeout) return;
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

/** In a smaller pool, a reserve would make all calls run one at a time. */
const MIN_POOL_SIZE = 3;

/** Calls that take longer than this get no reserve. */
const MAX_STANDSTILL_MS = 5_000;
