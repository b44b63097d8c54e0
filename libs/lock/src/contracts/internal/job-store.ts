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
   * Replaces a text, if it is still the expected one. Undefined stands for no text. It may answer false although it has replaced it.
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

/** A symbol, because a user's strategy may have a member of any name. */
const JOB_STORE = Symbol.for('nestjs-distributed-lock:job-store');

/** Gives a strategy its records. The strategy closes what they need. */
export function withJobStore<Strategy extends LockStrategy>(strategy: Strategy, store: JobStore): Strategy {
  return Object.defineProperty(strategy, JOB_STORE, { value: store });
}

/** Undefined if the strategy keeps no records. */
export function jobStoreOf(strategy: LockStrategy): JobStore | undefined {
  return JOB_STORE in strategy ? (strategy[JOB_STORE] as JobStore) : undefined;
}
