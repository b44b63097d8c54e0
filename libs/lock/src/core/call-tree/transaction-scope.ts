/**
 * The interfaces through which the call tree sees database transactions. Read `TransactionScope` first. `Transaction` in `transactions/`
 * implements it.
 */
import { currentFrame, type CallNode, type Frame, type TreeNode } from './frames.js';
import type { Hold, PendingCommit } from './hold.js';

/**
 * A database transaction around the running code, as the tree sees it. It is the same for every ORM.
 *
 *     open ──► ending: its commit is under way ──► committed, or rolled back
 *
 * An exclusive lock that a call takes inside the transaction lasts until the transaction ends, because the next holder must read what was
 * written.
 */
export interface TransactionScope extends PendingCommit {
  /** Who began the transaction: a locked call with `transaction: true` or `typeormLock()`, or the application's own code. */
  readonly begunBy: 'lock' | 'application';
  /** When the transaction began, by `performance.now()`. */
  readonly begunAt: number;
  readonly isOpen: boolean;
  /** Whether any call inside the transaction has requested a lock. */
  readonly hasLocks: boolean;
  /** Whether this is a test's transaction, which all code shares and which is rolled back when the test ends. */
  readonly isOfTest: boolean;
  readonly hasEnded: boolean;
  end(isCommitted: boolean): Promise<void>;
  /**
   * Whether one of the values, such as a call's arguments, is a `tx` or entity manager of this transaction. Undefined if the library itself
   * routes queries into this transaction, so that a call needs no such argument.
   */
  isAmong(values: readonly unknown[]): boolean | undefined;
  /** Called when a call inside the transaction is about to request a lock. */
  expectLock(call: CallNode, key: string): void;
  /** Called when a call inside the transaction begins to wait at the store, while the transaction occupies a pooled connection. */
  noteWait(): void;
  /**
   * Advice for the error of a call that has waited since `time`, if transactions that wait for locks may have exhausted the connection pool
   * meanwhile. Otherwise undefined.
   */
  adviceSince(time: number): string | undefined;
  /**
   * Checks whether the transaction may be working with outdated rows. Called when a call inside the transaction has just got a lock. The
   * lock's previous holder may have changed rows that the transaction had already read.
   */
  noteNewLock(label: string, key: string): Promise<void> | undefined;
  /**
   * Takes over a call's lock, and releases it when the transaction ends (see {@link onEnd}). With `failsWithIt`, losing the lock makes the
   * transaction {@link fail}.
   */
  keepUntilEnd(hold: Hold, failsWithIt: boolean): void;
  /** Makes the transaction fail if one of the signals aborts. The returned function stops watching the signals. */
  dependOn(signals: () => readonly AbortSignal[]): () => void;
  /** Runs `cleanUp` after the commit or rollback. With TypeORM on PostgreSQL, MySQL and MariaDB, it runs before the ROLLBACK is sent. */
  onEnd(cleanUp: () => void): void;
  /** Makes the transaction's commit wait until the nested locked calls around the running code have ended. */
  waitForRunningCalls(): void;
  /**
   * Rolls the transaction back at once, although its code is still running. Does nothing once the commit is under way. If the library only
   * observes the ORM's transactions, it can't roll back, and just treats the transaction as rolled back.
   */
  fail(cause: Error): void;
  /**
   * Resolves after the transaction has ended, to whether a call's writes were stored. `node` is the part of the transaction in which the
   * writes were made, such as a savepoint.
   */
  outcomeOf(node: TreeNode, call: CallNode | undefined): Promise<Outcome>;
}

/**
 * Whether a call's writes were stored in the database, or undone. `doubt` means that the transaction was committed, but these writes may
 * have been undone anyway. Its value is the reason, as text.
 */
export type Outcome = 'stored' | 'undone' | { readonly doubt: string };

/**
 * The entry of the async context which shows that the running code is inside a transaction. Each savepoint of a nested call or a nested
 * `transaction()` adds its own entry. A transaction or savepoint without a callback, as from `startTransaction()`, has no such entry.
 */
export interface ScopeFrame extends Frame {
  readonly transaction: TransactionScope;
  /**
   * True if this is where the transaction begins in the async context, so that all code further out is outside the transaction. False for a
   * savepoint inside it.
   */
  readonly isEntry: boolean;
}

export function isScopeFrame(frame: Frame): frame is ScopeFrame {
  return frame.node.kind === 'transaction';
}

/** Finds the innermost transaction in an async context. Transactions that are committed, or have ended without a lock, are skipped. */
export function scopeAround(innermost = currentFrame()): ScopeFrame | undefined {
  for (let frame = innermost; frame !== undefined; frame = frame.outer) {
    if (isScopeFrame(frame) && !frame.node.isOver) return frame;
  }
  return undefined;
}
