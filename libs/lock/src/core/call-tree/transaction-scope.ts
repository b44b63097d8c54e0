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
   * Whether this transaction's `tx` or entity manager is among the values, such as a method's arguments.
   *
   * This matters for a transaction that code can use only by passing such an object around. The result is undefined if the library routes
   * queries into the transaction without such an argument.
   */
  isAmong(values: readonly unknown[]): boolean | undefined;
  /** Called when a call inside the transaction is about to request a lock. */
  expectLock(call: CallNode, key: string): void;
  /**
   * Records that this transaction occupies a pooled connection while a call inside it waits for a lock. Many such transactions can exhaust
   * the pool, which {@link adviceSince} then points out.
   */
  noteWait(): void;
  /**
   * Advice for the error of a call that has waited since `time`, if transactions that wait for locks may have exhausted the connection pool
   * meanwhile. Otherwise undefined.
   */
  adviceSince(time: number): string | undefined;
  /**
   * Called when a call inside the transaction has just got a lock. Checks whether the transaction may have read rows before it had the
   * lock, because the lock's previous holder may have changed those rows since.
   */
  noteNewLock(label: string, key: string): Promise<void> | undefined;
  /**
   * Makes the transaction take over a call's lock, and release it when the transaction ends (see {@link onEnd}).
   *
   * @param failsWithIt - whether the transaction must {@link fail} if the lock is lost
   */
  keepUntilEnd(hold: Hold, failsWithIt: boolean): void;
  /** Makes the transaction fail if one of the signals aborts. The returned function stops watching the signals. */
  dependOn(signals: () => readonly AbortSignal[]): () => void;
  /** Runs `cleanUp` after the commit or rollback. With TypeORM on PostgreSQL, MySQL and MariaDB, it runs before the ROLLBACK is sent. */
  onEnd(cleanUp: () => void): void;
  /**
   * Called from a nested locked call inside this transaction. Delays the commit until that call, and the locked calls around it within the
   * transaction, have ended.
   */
  waitForRunningCalls(): void;
  /**
   * Rolls the transaction back at once, although its code is still running. Does nothing once the commit is under way. With some ORMs, the
   * library can watch a transaction but can't end it. It then only marks the transaction as rolled back.
   */
  fail(cause: Error): void;
  /**
   * Waits until the transaction has ended, and resolves to whether a call's writes were stored or rolled back.
   *
   * @param node - where the writes were made: the transaction itself, or one of its savepoints
   */
  outcomeOf(node: TreeNode, call: CallNode | undefined): Promise<Outcome>;
}

/**
 * Whether a call's writes were stored in the database, or were rolled back. `{ doubt }` means that the library can't tell: the transaction
 * was committed, but a savepoint with these writes may have been rolled back. The text of `doubt` says why.
 */
export type Outcome = 'stored' | 'undone' | { readonly doubt: string };

/**
 * The entry of the async context which shows that the running code is inside a transaction. Each savepoint of a nested call or a nested
 * `transaction()` adds its own entry. A transaction or savepoint without a callback, as from `startTransaction()`, has no such entry.
 */
export interface ScopeFrame extends Frame {
  readonly transaction: TransactionScope;
  /** True if this object stands for the beginning of the transaction. False if it stands for a savepoint inside the transaction. */
  readonly isEntry: boolean;
}

export function isScopeFrame(frame: Frame): frame is ScopeFrame {
  return frame.node.kind === 'transaction';
}

/**
 * Finds the innermost transaction around the running code, or in the given async context. A transaction is skipped if it is committed, or
 * was rolled back without ever having had a lock.
 */
export function scopeAround(innermost = currentFrame()): ScopeFrame | undefined {
  for (let frame = innermost; frame !== undefined; frame = frame.outer) {
    if (isScopeFrame(frame) && !frame.node.isOver) return frame;
  }
  return undefined;
}
