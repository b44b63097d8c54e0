import type { LockStrategy } from '../lock-strategy.js';

/**
 * Where a strategy keeps the records of jobs: small texts by id, which it doesn't interpret. An id is 64 hexadecimal digits.
 *
 * Each method has a time limit. It rejects with `LockConfigurationError` if trying again is useless, as when a table is missing,
 * and otherwise with `LockUnavailableError`.
 */
export interface JobStore {
  read(id: string): Promise<StoredText>;
  /** Reads all texts. */
  list(): Promise<readonly StoredText[]>;
  /**
   * Compare-and-set: replaces a record's text if it is still the expected one. Undefined stands for no record. The result may be false
   * although the text was replaced.
   *
   * @param keepFor - whole milliseconds after which the store may delete the new text
   */
  replace(
    id: string,
    expected: string | undefined,
    text: string | undefined,
    keepFor: number,
  ): Promise<boolean>;
}

export interface StoredText {
  readonly text: string | undefined;
  /** The store's clock, in milliseconds since 1970. */
  readonly now: number;
}

/** The property that holds a strategy's job store. It is a symbol, so that it can't collide with a member of a custom strategy. */
const JOB_STORE = Symbol.for('nestjs-distributed-lock:job-store');

/** Attaches a job store to a strategy. The strategy must close the connections that the job store uses. */
export function withJobStore<Strategy extends LockStrategy>(strategy: Strategy, store: JobStore): Strategy {
  return Object.defineProperty(strategy, JOB_STORE, { value: store });
}

/** The job store of a strategy. Undefined if the strategy keeps no job records. */
export function jobStoreOf(strategy: LockStrategy): JobStore | undefined {
  return JOB_STORE in strategy ? (strategy[JOB_STORE] as JobStore) : undefined;
}
