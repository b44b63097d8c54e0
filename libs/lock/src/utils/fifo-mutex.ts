import { ArrivalQueue } from './arrival-queue.js';

/** The options of a wait for a {@link FifoMutex}. */
export interface TurnRequest {
  /** Milliseconds to wait for the mutex. 0 tries once, and `Infinity` waits for ever. */
  readonly waitTime: number;
  readonly signal?: AbortSignal;
  /** How many callers may hold the mutex at the same time, as in `LockRequest.limit`. */
  readonly limit?: number;
  /** When the caller arrived, by `performance.now()`, which decides its place in the queue. The default is now. */
  readonly arrivedAt?: number;
}

/**
 * A mutex within this process. One caller at a time has the **turn**, or several with `limit`, in order of arrival. The turn passes
 * directly to the next waiter, so that a later caller can't jump the queue.
 */
export class FifoMutex {
  /** Whether a caller holds the mutex exclusively, with a `limit` of 1. */
  private taken = false;
  /**
   * The `limit` of each caller that holds the mutex together with others, the smallest first. The array is created on demand, because
   * allocating it would make taking a free lock 40 % slower.
   */
  private limits: number[] | undefined;
  /** The queue is made when the first caller has to wait, because most callers find the mutex free. */
  private waiters: ArrivalQueue<PendingTurn> | undefined;

  get isTaken(): boolean {
    return !this.admits(1);
  }

  get queueLength(): number {
    return this.waiters?.size ?? 0;
  }

  /** Takes the mutex without waiting, if it is free and nobody waits for it. Returns whether it was taken. */
  tryEnter(limit = 1): boolean {
    if (this.queueLength > 0 || !this.admits(limit)) return false;
    this.take(limit);
    return true;
  }

  /**
   * Waits for the mutex, and takes it.
   *
   * @returns true if the mutex was taken, and false if `waitTime` has run out.
   * @throws the signal's reason if it aborts first, or the error that was passed to {@link rejectWaiters}.
   */
  enter({ waitTime, signal, limit = 1, arrivedAt }: TurnRequest): Promise<boolean> {
    if (signal?.aborted) return Promise.reject(signal.reason as Error);
    if (this.tryEnter(limit)) return Promise.resolve(true);
    if (waitTime <= 0) return Promise.resolve(false);
    return new Promise((resolve, reject) => {
      const waiter: PendingTurn = {
        limit,
        settle: resolve,
        reject,
        stopListening: undefined,
        timer: undefined,
      };
      this.waiters ??= new ArrivalQueue();
      this.waiters.add(waiter, arrivedAt ?? performance.now());
      if (waitTime !== Infinity) {
        waiter.timer = setTimeout(() => {
          this.forget(waiter);
          resolve(false);
          this.admitWaiters();
        }, waitTime);
      }
      if (signal !== undefined) {
        const onAbort = (): void => {
          this.forget(waiter);
          reject(signal.reason as Error);
          this.admitWaiters();
        };
        signal.addEventListener('abort', onAbort, { once: true });
        waiter.stopListening = () => signal.removeEventListener('abort', onAbort);
      }
      // The queue is sorted by `arrivedAt`, so the new waiter may be first in it. If it is a reader, it can join the readers that hold the
      // mutex.
      this.admitWaiters();
    });
  }

  /** Releases the mutex. `limit` must be the one with which the mutex was taken. */
  leave(limit = 1): void {
    if (limit === 1) this.taken = false;
    else this.limits?.splice(this.limits.indexOf(limit), 1);
    if (this.waiters !== undefined) this.admitWaiters();
  }

  /** Ends every wait as if its `waitTime` were over. */
  dismissWaiters(): void {
    this.endWaits((waiter) => waiter.settle(false));
  }

  /** Rejects every waiter. */
  rejectWaiters(reason: Error): void {
    this.endWaits((waiter) => waiter.reject(reason));
  }

  private admits(limit: number): boolean {
    if (this.taken || this.limits === undefined) return !this.taken;
    return this.limits.length < Math.min(limit, this.limits[0] ?? Infinity);
  }

  private take(limit: number): void {
    if (limit === 1) {
      this.taken = true;
      return;
    }
    this.limits ??= [];
    const place = this.limits.findIndex((other) => other >= limit);
    this.limits.splice(place < 0 ? this.limits.length : place, 0, limit);
  }

  /**
   * Passes the mutex to the waiters at the head of the queue. Several readers get it at once when the writer before them has left or timed
   * out.
   */
  private admitWaiters(): void {
    for (let waiter = this.waiters?.first; waiter !== undefined; waiter = this.waiters?.first) {
      if (!this.admits(waiter.limit)) return;
      this.take(waiter.limit);
      this.forget(waiter);
      waiter.settle(true);
    }
  }

  private endWaits(end: (waiter: PendingTurn) => void): void {
    for (let waiter = this.waiters?.first; waiter !== undefined; waiter = this.waiters?.first) {
      this.forget(waiter);
      end(waiter);
    }
  }

  private forget(waiter: PendingTurn): void {
    this.waiters?.delete(waiter);
    clearTimeout(waiter.timer);
    waiter.stopListening?.();
  }
}

/** A caller that waits in the mutex's queue, with the functions that settle its promise and clean up its wait. */
interface PendingTurn {
  readonly limit: number;
  readonly settle: (hasTurn: boolean) => void;
  readonly reject: (reason: Error) => void;
  timer: NodeJS.Timeout | undefined;
  stopListening: (() => void) | undefined;
}
