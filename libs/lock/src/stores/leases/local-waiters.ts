/** The calls of one process that want the same key. Only one of them polls the store, and it passes each result on to the others. */
import { FifoMutex } from '../../utils/fifo-mutex.js';
import type { StoreLease } from './store-lease.js';

/** What the polling call has learned from the store. If no member is set, that call has left. */
export interface PollResult {
  /** When it sent the try that failed, or found the lock held. `Infinity` if it got the lock itself. */
  readonly sentAt?: number;
  readonly holder?: string;
  /** Why the store gave no response. */
  readonly failure?: Error;
}

/** The calls of this process for one key. */
export class LocalCalls {
  /**
   * Only the call that has this mutex polls the store, so the load doesn't grow with the number of waiters. That call keeps the mutex while
   * it holds the lock.
   */
  readonly mutex = new FifoMutex();
  lease: StoreLease | undefined;
  /** The waiters, by the functions that end their waits. */
  readonly waiters = new Set<(reason: Error) => void>();
  /** When the first of them got the lock, if no other process had it since. */
  streakSince: number | undefined;
  /** Ends the pause of the call with the turn. */
  wake: (() => void) | undefined;
  private readonly listeners: ((news: PollResult) => void)[] = [];

  /** Lets the call with the turn poll the store now, and resolves to what it learns. */
  nextResult(): Promise<PollResult> {
    this.wake?.();
    return new Promise((resolve) => this.listeners.push(resolve));
  }

  tell(news: PollResult): void {
    for (const listener of this.listeners.splice(0)) listener(news);
  }

  /** Resolves after this many milliseconds, or at {@link wake}. */
  pause(duration: number): Promise<void> {
    return new Promise((resolve) => {
      const wake = (): void => {
        clearTimeout(timer);
        this.wake = undefined;
        resolve();
      };
      const timer = setTimeout(wake, duration);
      this.wake = wake;
    });
  }

  leaveTurn(): void {
    this.lease = undefined;
    this.mutex.leave();
    this.tell({});
  }
}
