/**
 * Lets nested calls with their caller's key run one at a time, in the order in which they were started. They all borrow one lock, so the
 * store can't keep them apart. Only calls with `limit`, `shared` or `LockService.acquire()` can run in parallel.
 */
import { FifoMutex } from '../../utils/fifo-mutex.js';
import { LockBusyError, LockConfigurationError } from '../../contracts/lock-error.js';
import { currentFrame, nodesOf, type TreeNode, type Wait } from './frames.js';
import { isInCycle, MAX_STANDSTILL_MS, noteProgress, noteWait, standstillOf } from './wait-graph.js';

/** How a call waits for its turn. */
export interface TurnOptions {
  readonly key: string;
  readonly strategy: string;
  readonly label: string;
  readonly waitTime: number;
  /** Whether a caller holds the key. The call is never busy then. It fails in a deadlock, or after 30 s or its `waitTime` without progress. */
  readonly isLent: boolean;
  readonly signal: AbortSignal | undefined;
}

export interface TurnTaker {
  /** The most calls that may have the turn together, itself included. Undefined means that it is exclusive. */
  readonly sharing: number | undefined;
  /** The nodes that keep the turn from ending. */
  users(): readonly TreeNode[];
}

/** The calls of one tree that want a key which the tree has already: one at a time, in order, without asking the store. */
export class TurnQueue {
  /** Number of calls that have the turn or will want it. */
  wanted = 0;
  private readonly mutex = new FifoMutex();
  private readonly takers = new Set<TurnTaker>();
  /** When the last turn ended, by `performance.now()`. */
  passedAt = 0;

  tryEnter(taker: TurnTaker): boolean {
    if (!this.mutex.tryEnter(taker.sharing)) return false;
    this.takers.add(taker);
    return true;
  }

  /**
   * @param losses - the signals of the lock, read only if the call has to wait
   * @throws {LockConfigurationError} the turn will never come.
   */
  async enter(taker: TurnTaker, wish: TurnOptions, losses: () => readonly AbortSignal[]): Promise<void> {
    if (!this.tryEnter(taker)) await this.wait(taker, wish, losses());
    this.takers.add(taker);
    noteProgress(nodesOf(currentFrame()));
  }

  leave(taker: TurnTaker): void {
    if (!this.takers.delete(taker)) return;
    this.passedAt = performance.now();
    this.mutex.leave(taker.sharing);
  }

  private async wait(taker: TurnTaker, wish: TurnOptions, losses: readonly AbortSignal[]): Promise<void> {
    const startedAt = performance.now();
    const stuck = new AbortController();
    const wait: Wait = { blockers: () => [...this.takers].flatMap((each) => each.users()) };
    const forget = noteWait(currentFrame(), wait);
    const check = (): void => {
      // The running call makes progress whenever it starts a query or a locked method. Without progress, it may be awaiting this call.
      const standstill = standstillOf(wait, Math.max(startedAt, this.passedAt));
      if (standstill > Math.max(MAX_STANDSTILL_MS, wish.waitTime)) stuck.abort(stoodStill(wish, standstill));
      else if (standstill >= MIN_CYCLE_MS && isInCycle(wait)) stuck.abort(deadlock(wish));
    };
    const timer = setInterval(check, MIN_CYCLE_MS / 2);
    try {
      const signal = AbortSignal.any([stuck.signal, ...losses, ...(wish.signal ? [wish.signal] : [])]);
      const waitTime = wish.isLent ? Infinity : wish.waitTime;
      if (await this.mutex.enter({ waitTime, signal, limit: taker.sharing })) return;
      throw busyInTransaction(wish, performance.now() - startedAt);
    } finally {
      clearInterval(timer);
      forget();
    }
  }
}

/** A cycle counts after this standstill, because one through an un-awaited call ends by itself. */
const MIN_CYCLE_MS = 1_000;

export function busyInTransaction({ key, strategy }: TurnOptions, waited: number): LockBusyError {
  return new LockBusyError({ key, strategy, waited, holder: 'another call inside the same transaction' });
}

function deadlock({ key, strategy, label }: TurnOptions): LockConfigurationError {
  return new LockConfigurationError(
    `${label} can't get its turn at "${key}": it is in a deadlock with a parallel nested call, and each waits for the ` +
      'other. Lock the keys in one call or in the same order, or await one call after the other.',
    { key, strategy },
  );
}

function stoodStill({ key, strategy, label }: TurnOptions, standstill: number): LockConfigurationError {
  return new LockConfigurationError(
    `${label} can't get its turn at "${key}": the nested call that has it made no progress for ` +
      `${Math.round(standstill / 1_000)} s, and may be waiting for this one. Await one call after the other, or raise waitTime.`,
    { key, strategy },
  );
}
