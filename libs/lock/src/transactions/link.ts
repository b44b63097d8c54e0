import type { SqlFamily } from '../sql/statements.js';
import type { SavepointMaker } from './level.js';
import type { TransactionSource } from './transaction-source.js';

/** Connects one `Transaction` to the data layer that has its connection. */
export interface Link {
  /** Tells the links of the data layers apart, because `instanceof` fails between copies of this package. */
  readonly kind?: string;
  readonly begunBy: 'lock' | 'application';
  /** The data source or transaction host. Queries find their transaction by it. A stand-in has none. */
  readonly source?: TransactionSource;
  /** The kind of database. Undefined if the library sees none of its queries. */
  readonly family?: SqlFamily | undefined;
  /** Whether the library can't see the queries that its code sends on other connections, but sees its own. */
  readonly hidesOutsideQueries?: boolean;
  /** Whether its queries run one at a time even without a lock. */
  readonly needsOrder?: boolean;
  /** Sends a statement of the library at once. Its caller has the connection. */
  send?(sql: string): Promise<unknown>;
  /** Rolls back now, though the work still runs. */
  abort?(cause: Error): void;
  /** Called before a savepoint begins. Returns how to make it, unless the library's own statements will do. */
  nextSavepoint?(): SavepointMaker | undefined;
  /** Rejects if the database would refuse to release the newest savepoint. */
  checkSavepoint?(): Promise<unknown> | undefined;
  /** Called when a savepoint was released or rolled back. */
  savepointEnded?(): void;
  /** Called after that, if it was rolled back. */
  savepointUndone?(): void;
  /**
   * Whether the library that began the transaction hides it from the running code, as `NOT_SUPPORTED` does. The answer is known a
   * microtask after the begin.
   */
  isSuspended?: (() => boolean) | undefined;
  /** See `TransactionScope.noteNewLock`. */
  noteNewLock?(label: string, key: string): Promise<void>;
}
