/** All that the tree of calls knows of transactions. Read `TransactionScope` first. `Transaction` in `transactions/` implements it. */
import { currentFrame, type CallNode, type Frame, type TreeNode } from './frames.js';
import type { Hold, PendingCommit } from './hold.js';

/**
 * A database transaction around the running code, as the tree sees it. It is the same for every ORM.
 *
 *     open ──► ending: its commit is under way ──► committed, or rolled back
 *
 * An exclusive lock that a call takes inside it lasts until then, because the next holder must read what was written.
 */
export interface TransactionScope extends PendingCommit {
  /** A locked call with `transaction: true` or `typeormLock()`, or the application's own code. */
  readonly begunBy: 'lock' | 'application';
  /** By `performance.now()`. */
  readonly begunAt: number;
  readonly isOpen: boolean;
  /** Whether a call has wanted a lock in it. */
  readonly hasLocks: boolean;
  /** Whether all code gets its connection, as in a test that is rolled back at its end. */
  readonly isOfTest: boolean;
  readonly hasEnded: boolean;
  end(isCommitted: boolean): Promise<void>;
  /** Whether one of these values leads to it. Undefined if the library itself takes the queries of its code there. */
  isAmong(values: readonly unknown[]): boolean | undefined;
  /** Tells it that a call inside it wants a lock. */
  expectLock(call: CallNode, key: string): void;
  /** Tells it that a call inside it asks the store for a lock, while it keeps its connection. */
  noteWait(): void;
  /** Cause and remedy for the error of a call that has waited since `time`, if transactions that wait for locks may have filled the pool. */
  adviceSince(time: number): string | undefined;
  /** Tells it that a call inside it has got a lock that another call may have held since its begin. What it has read may be old. */
  noteNewLock(label: string, key: string): Promise<void> | undefined;
  /** Takes a hold over, and releases it as {@link onEnd} says. With `failsWithIt`, a loss of the lock makes it {@link fail}. */
  keepUntilEnd(hold: Hold, failsWithIt: boolean): void;
  /** Fails it when one of the signals aborts, until the returned function is called. */
  dependOn(signals: () => readonly AbortSignal[]): () => void;
  /** Runs after its commit or rollback. With TypeORM on PostgreSQL, MySQL and MariaDB, it runs before the ROLLBACK is sent. */
  onEnd(cleanUp: () => void): void;
  /** Makes its commit wait for the nested calls that the running code is inside. */
  waitForRunningCalls(): void;
  /**
   * Rolls it back now, though its work still runs. Does nothing once its commit is under way. The transaction of an ORM without a data
   * layer only counts as undone, because the library can't roll it back.
   */
  fail(cause: Error): void;
  /** Resolves after its end, to what became of the writes that a call makes in one of its nodes. */
  outcomeOf(node: TreeNode, call: CallNode | undefined): Promise<Outcome>;
}

/** With a `doubt`, the transaction was committed, but the writes may have been undone. Its text says why. */
export type Outcome = 'stored' | 'undone' | { readonly doubt: string };

/**
 * The place of code in a transaction. Each savepoint of a nested call or `transaction()` has its own frame. One begun by hand
 * has no frame around the application's code.
 */
export interface ScopeFrame extends Frame {
  readonly transaction: TransactionScope;
  /** Whether the code around this frame is outside the transaction. */
  readonly isEntry: boolean;
}

export function isScopeFrame(frame: Frame): frame is ScopeFrame {
  return frame.node.kind === 'transaction';
}

/** The innermost transaction from a frame outwards that is not over. */
export function scopeAround(innermost = currentFrame()): ScopeFrame | undefined {
  for (let frame = innermost; frame !== undefined; frame = frame.outer) {
    if (isScopeFrame(frame) && !frame.node.isOver) return frame;
  }
  return undefined;
}
