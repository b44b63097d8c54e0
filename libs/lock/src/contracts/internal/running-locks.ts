/** Lets the library's own instrumentation read the calls that have not ended yet. */
import type { LockEvent, LockInstrumentation } from '../lock-events.js';

export interface RunningLock {
  readonly event: LockEvent;
  /** By `performance.now()`. Undefined while the call waits. */
  readonly takenAt: number | undefined;
}

/** A symbol, because an application's subclass may have a member of any name. */
export const OBSERVE = Symbol.for('nestjs-distributed-lock:observe');

export interface Observer extends LockInstrumentation {
  /** Gets the locks that an application's calls hold or await, to read at any time. */
  [OBSERVE]?(locks: Iterable<RunningLock>): void;
}
