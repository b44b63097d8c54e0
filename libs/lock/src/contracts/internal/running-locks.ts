/** Lets the library's own instrumentation read the calls that have not ended yet. */
import type { LockEvent, LockInstrumentation } from '../lock-events.js';

export interface RunningLock {
  readonly event: LockEvent;
  /** When the call got the lock, by `performance.now()`. Undefined while the call waits. */
  readonly takenAt: number | undefined;
}

/**
 * The name of the method through which the library's own instrumentation gets the running locks. It is a symbol, so that it can't collide
 * with a member of a custom instrumentation.
 */
export const OBSERVE = Symbol.for('nestjs-distributed-lock:observe');

export interface LockObserver extends LockInstrumentation {
  /** Called once, with a live view of the locks that the application's calls hold or wait for. Gauges can read the view at any time. */
  [OBSERVE]?(locks: Iterable<RunningLock>): void;
}
