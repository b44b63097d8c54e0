/**
 * Makes parallel nested calls for their caller's key, as in `Promise.all([this.add(1), this.add(2)])`, run one at a time, in the order in
 * which they were started. They all borrow one lock, so the store can't keep them apart. Only calls with `limit`, `shared` or
 * `LockService.acquire()` can run in parallel.
 */
import { FifoMutex } from '../../utils/fifo-mutex.js';
import { LockBusyError, LockConfigurationError } from '../../contracts/lock-error.js';
import { currentFrame, nodesOf, type TreeNode, type Wait } from './frames.js';
import { isInCycle, MAX_STANDSTILL_MS, noteProgress, noteWait, standstillOf } from './wait-graph.js';

/** Nested calls that reuse the same outer lock must run one at a time. These options control how one such call waits for the others. */
export interface TurnOptions {
  readonly key: string;
  readonly strategy: string;
  readonly label: string;
  readonly waitTime: number;
  /**
   * Whether an outer locked call holds the key. If so, the nested call waits for parallel calls without a time limit, and never gets a
   * `LockBusyError`. It fails only in a deadlock, or if the call ahead of it makes no progress for 30 s (or for a longer `waitTime`).
   */
  readonly isHeldByCaller: boolean;
  readonly signal: AbortSignal | undefined;
}

export interface TurnTaker {
  /** How many nested calls may use the key at the same time, this call included. Undefined if the call must run alone. */
  readonly turnLimit: number | undefined;
  /** The calls and transactions that must end before the next waiting call gets the key. */
  users(): readonly TreeNode[];
}

/**
 * A queue in memory that makes the nested calls which reuse one outer lock run one after another, without a request to the store. The call
 * that may run has the **turn**.
 */
export class TurnQueue {
  /** The number of nested calls that use the key, wait for it in this queue, or are about to wait for it. */
  wanted = 0;
  private readonly mutex = new FifoMutex();
  private readonly takers = new Set<TurnTaker>();
  /** When a nested call last finished using the key, by `performance.now()`. Waiting calls take that as a sign that the queue is moving. */
  passedAt = 0;

  tryEnter(taker: TurnTaker): boolean {
    if (!this.mutex.tryEnter(taker.turnLimit)) return false;
    this.takers.add(taker);
    return true;
  }

  /**
   * Waits until the nested calls that came earlier are done with the key, so that this call may run.
   *
   * @param losses - returns the signals that abort when the lock is lost. Called only if the call has to wait.
   * @throws {LockConfigurationError} the wait would never end, as in a deadlock.
   */
  async enter(taker: TurnTaker, options: TurnOptions, losses: () => readonly AbortSignal[]): Promise<void> {
    if (!this.tryEnter(taker)) await this.wait(taker, options, losses());
    this.takers.add(taker);
    noteProgress(nodesOf(currentFrame()));
  }

  leave(taker: TurnTaker): void {
    if (!this.takers.delete(taker)) return;
    this.passedAt = performance.now();
    this.mutex.leave(taker.turnLimit);
  }

  private async wait(taker: TurnTaker, options: TurnOptions, losses: readonly AbortSignal[]): Promise<void> {
    const startedAt = performance.now();
    const stuck = new AbortController();
    const wait: Wait = { blockers: () => [...this.takers].flatMap((each) => each.users()) };
    const forget = noteWait(currentFrame(), wait);
    const check = (): void => {
      // This nested call waits for a parallel call that is using the same key. If the parallel call is in turn awaiting this one, they are
      // deadlocked. To detect that, measure for how long the parallel call has started no query and no locked method.
      const standstill = standstillOf(wait, Math.max(startedAt, this.passedAt));
      if (standstill > Math.max(MAX_STANDSTILL_MS, options.waitTime))
        stuck.abort(standstillError(options, standstill));
      else if (standstill >= MIN_CYCLE_MS && isInCycle(wait)) stuck.abort(deadlockError(options));
    };
    const timer = setInterval(check, MIN_CYCLE_MS / 2);
    try {
      const signal = AbortSignal.any([stuck.signal, ...losses, ...(options.signal ? [options.signal] : [])]);
      const waitTime = options.isHeldByCaller ? Infinity : options.waitTime;
      if (await this.mutex.enter({ waitTime, signal, limit: taker.turnLimit })) return;
      throw busyInTransaction(options, performance.now() - startedAt);
    } finally {
      clearInterval(timer);
      forget();
    }
  }
}

/**
 * If nested calls seem to wait for each other in a cycle, that counts as a deadlock only after this time without progress. One of the calls
 * may be un-awaited, and then the cycle ends by itself.
 */
const MIN_CYCLE_MS = 1_000;

export function busyInTransaction({ key, strategy }: TurnOptions, waited: number): LockBusyError {
  return new LockBusyError({ key, strategy, waited, holder: 'another call inside the same transaction' });
}

function deadlockError({ key, strategy, label }: TurnOptions): LockConfigurationError {
  return new LockConfigurationError(
    `${label} can't get its turn at "${key}": it is in a deadlock with a parallel nested call, and each waits for the ` +
      'other. Lock the keys in one call or in the same order, or await one call after the other.',
    { key, strategy },
  );
}

function standstillError({ key, strategy, label }: TurnOptions, standstill: number): LockConfigurationError {
  return new LockConfigurationError(
    `${label} can't get its turn at "${key}": the nested call that has it made no progress for ` +
      `${Math.round(standstill / 1_000)} s, and may be waiting for this one. Await one call after the other, or raise waitTime.`,
    { key, strategy },
  );
}
