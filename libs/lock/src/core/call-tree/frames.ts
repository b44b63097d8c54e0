/**
 * Locked calls and transactions form a tree. This folder decides which locks the running code has, and does no I/O itself.
 *
 *     call ─► transaction ─┬─► nested call
 *                          └─► nested call ─► nested call
 *
 * - A **frame** is the place of the running code in the tree: a node, and the next frame outwards. `AsyncLocalStorage` stores it.
 * - A **hold** is the right of one call or transaction to one key (`hold.ts`).
 * - A nested call **borrows** a key that its caller holds, without a request to the store (`reentrancy.ts`).
 * - Nested calls that borrow the same key exclusively run one at a time: each has a **turn** (`turn-queue.ts`).
 * - A **manual transaction** is begun without a callback, so no frame wraps its code. TypeORM's `startTransaction()` adds a node to its
 *   caller's frames instead (`manual-transactions.ts`).
 * - A transaction keeps the exclusive locks that are taken inside it until the transaction ends. `transaction-scope.ts` is all that this
 *   folder knows about transactions.
 *
 * Read this file first, then `hold.ts` and `reentrancy.ts`.
 */
import { AsyncLocalStorage } from 'node:async_hooks';
import { processGlobal } from '../../utils/process-global.js';
import type { FollowUps } from './after-commit-follow-ups.js';

/** One entry in the chain of locked calls and transactions around the running code, like an entry of a call stack. */
export interface Frame {
  outer: Frame | undefined;
  node: TreeNode;
  /** The transaction that this entry of the async context stands for, if any: see `ScopeFrame`. */
  transaction?: unknown;
  /**
   * Set if this code runs inside `lease.run()`, and tells whether that `run()` has ended or failed.
   *
   * A lease can be used for many `run()` calls, some of which may fail. If a `run()` ends before the lease is released, its `afterCommit()`
   * callbacks are called only if that `run()` succeeded.
   *
   * Set only for a lease from `acquire()` or `lead()`, and not with `typeormLock()`.
   */
  readonly run?: { readonly hasFailed: boolean; readonly hasEnded: boolean };
  /** True while a strategy acquires or releases a lock: see {@link runAsStoreRequest}. */
  readonly isStoreRequest?: boolean;
}

/**
 * Describes code that is waiting for other code under the same locked call or transaction, such as a nested call that waits for a parallel
 * one with the same key. Used to detect deadlocks.
 */
export interface Wait {
  /** The calls and transactions that must end before this wait can end. */
  blockers(): readonly TreeNode[];
  /**
   * Set if a call inside a transaction is waiting for a key at the lock store. This process doesn't know who holds that key, so
   * `blockers()` is empty.
   */
  readonly atStore?: { readonly key: string; readonly askedAt: number; readonly waitTime: number };
}

/** Something that code can run inside, such as a locked call, a transaction or an HTTP request. These nest, and so form a tree. */
export interface TreeNode {
  /**
   * What this object stands for. It replaces `instanceof`, which fails if the package is loaded twice.
   * - `call`, `transaction`, `request`: a locked call, a database transaction, an HTTP request.
   * - `step`: one piece of a transaction's work, such as a query.
   * - `mark`: a transaction that was begun with `startTransaction()` (`ManualTransactionNode`).
   * - `ended call`, `ended`: a small placeholder for a finished call or other node, so that the original can be garbage collected.
   */
  readonly kind: 'call' | 'transaction' | 'step' | 'request' | 'mark' | 'ended call' | 'ended';
  /**
   * Whether this locked call or transaction has ended for good. Code that it has left behind, such as a timer, is then treated as outside
   * it.
   *
   * - A call is over once its work has ended and it begins to release its locks.
   * - A transaction is over once it is committed, or is rolled back without ever having had a lock.
   *
   * Stays false after a lost lock, and after the rollback of a transaction with locks, because the code left behind must then fail.
   */
  readonly isOver: boolean;
  /** Whether the call has rejected, or the transaction was rolled back. */
  readonly hasFailed?: boolean;
  /**
   * The name of the locked method. Set only if this object stands for a locked call, and stays set after the call has ended. The same goes
   * for the next field, `followUps`, which has the application's unfinished `afterCommit()` callbacks.
   */
  readonly label?: string;
  readonly followUps?: FollowUps;
  /** What the code inside this locked call or transaction is currently waiting for. `wait-graph.ts` uses it to find deadlocks. */
  waits?: Set<Wait>;
  /**
   * When the code inside this locked call or transaction last made progress, such as starting a query, by `performance.now()`. Used to
   * detect that the code is stuck.
   */
  activeAt?: number;
  /**
   * How many operations, such as queries, are running inside this locked call or transaction. While one runs, deadlock detection doesn't
   * consider the call or transaction stuck.
   */
  runningSteps?: number;
}

/** A locked call, as the code inside it sees it: its keys, and whether it still holds them. `LockedCall` implements this interface. */
export interface CallNode extends TreeNode {
  readonly kind: 'call';
  /** The name of the locked method, for messages: `StockService.decrease`. */
  readonly label: string;
  readonly keys: readonly string[];
  /** True for `acquire()` and `lead()`, whose caller releases the lease at a time that the library doesn't know. */
  readonly isReleasedByCaller: boolean;
  /** Whether the call has acquired all its locks, and has not released them yet. */
  readonly isHolding: boolean;
  /** Whether the call's work has ended, or its lease was released by hand. An un-awaited nested call may still keep the locks held. */
  readonly isDone: boolean;
  /**
   * True if this call is made by an event listener, has a transaction, and needs a key that the emitting code holds. The listener probably
   * writes the same data then, so the emitting code must not commit without the listener's writes.
   */
  readonly commitsWithSender?: boolean;
  /** Resolves when the call's work has ended. */
  done(): Promise<unknown>;
  /** Resolves after the call's locks are released, to whether the call succeeded. */
  succeeded(): Promise<boolean>;
}

const frames = processGlobal('tree', () => new AsyncLocalStorage<Frame | undefined>());

/** The code that has emitted an event. */
export interface Sender {
  readonly frame: Frame;
  /** The arguments of the event. */
  readonly event: readonly unknown[];
  /**
   * Set while `emitAsync()` awaits the listeners of this event. Their locked calls are then treated as ordinary nested calls of the
   * emitting code. If this event was emitted by a listener of an earlier event, `outer` is the code that emitted the earlier event.
   */
  awaiting?: { readonly outer: Sender | undefined } | undefined;
}

/** Tells a listener which code has emitted its event. The patched `emit()`, `emitAsync()` and `publish()` set it. */
export const senders = processGlobal('senders', () => new AsyncLocalStorage<Sender | undefined>());

/**
 * The innermost entry in the chain of locked calls and transactions around the running code, from `AsyncLocalStorage`. The chain may
 * include calls and transactions that have ended.
 */
export function currentFrame(): Frame | undefined {
  return frames.getStore();
}

/**
 * Returns the chain of locked calls and transactions around the running code, after removing those that have ended for good (`isOver`).
 * Without that removal, a locked method that schedules itself again with a timer would keep all its earlier runs in memory.
 */
export function activeFrame(): Frame | undefined {
  const innermost = firstActiveFrame(frames.getStore());
  for (let frame = innermost; frame !== undefined; frame = frame.outer)
    frame.outer = firstActiveFrame(frame.outer);
  return innermost;
}

function firstActiveFrame(from: Frame | undefined): Frame | undefined {
  let frame = from;
  for (; frame?.node.isOver === true; frame = frame.outer) {
    const { kind, hasFailed, label, followUps } = frame.node;
    if (kind === 'ended call' || kind === 'ended') continue;
    frame.node = {
      kind: kind === 'call' ? 'ended call' : 'ended',
      isOver: true,
      hasFailed,
      label,
      followUps,
    };
    frame.transaction = undefined;
  }
  return frame;
}

export function runAt<T>(frame: Frame | undefined, work: () => T): T {
  return frames.run(frame, work);
}

/**
 * Sets the library's async context for the rest of the running code, without a callback as in {@link runAt}. As always with `enterWith`,
 * the context also leaks to the callers of that code, back to the last `await`, and to everything that those callers start afterwards.
 */
export function enterFrame(frame: Frame): void {
  frames.enterWith(frame);
}

/**
 * Runs a strategy's acquire or release, and marks that in the async context. A strategy may keep its locks in the application's database.
 * The mark tells the library that those queries rightly run outside the transaction of the running code.
 */
export function runAsStoreRequest<T>(request: () => T): T {
  const frame = currentFrame();
  return frame === undefined ? request() : frames.run({ ...frame, isStoreRequest: true }, request);
}

export function runInside<T>(node: TreeNode, work: () => T): T {
  return frames.run({ outer: activeFrame(), node }, work);
}

/** Lists the locked calls, transactions and other nodes of an async context, the innermost first. */
export function nodesOf(innermost: Frame | undefined): readonly TreeNode[] {
  const nodes: TreeNode[] = [];
  for (let frame = innermost; frame !== undefined; frame = frame.outer) nodes.push(frame.node);
  return nodes;
}

export function isCall(node: TreeNode): node is CallNode {
  return node.kind === 'call';
}

/** The innermost locked call in an async context that still holds its locks. */
export function holderAround(innermost: Frame | undefined): CallNode | undefined {
  for (let frame = innermost; frame !== undefined; frame = frame.outer) {
    if (isCall(frame.node) && frame.node.isHolding) return frame.node;
  }
  return undefined;
}

/** The keys that the locked calls in an async context hold. */
export function heldKeys(innermost: Frame | undefined): readonly string[] {
  const keys: string[] = [];
  for (let frame = innermost; frame !== undefined; frame = frame.outer) {
    if (isCall(frame.node) && frame.node.isHolding) keys.push(...frame.node.keys);
  }
  return keys;
}
