/**
 * Locked calls and transactions form a tree. This folder decides which locks the running code has, and does no I/O itself.
 *
 *     call ─► transaction ─┬─► nested call
 *                          └─► nested call ─► nested call
 *
 * - A **frame** is the place of the running code in the tree: a node, and a link outwards. `AsyncLocalStorage` keeps it.
 * - A **hold** is the right of one call or transaction to one key (`hold.ts`).
 * - A nested call **borrows** a key that its caller holds, without asking the store (`reentrancy.ts`).
 * - Nested calls that borrow the same key exclusively run one at a time: each has a **turn** (`turns.ts`).
 * - A transaction that was begun by hand has no frame around its code. TypeORM's leaves a **mark** (`manual-transactions.ts`).
 * - A transaction keeps the exclusive locks that are taken inside it until it ends. `transaction-scope.ts` has all that is known of it here.
 *
 * Read this file first, then `hold.ts` and `reentrancy.ts`.
 */
import { AsyncLocalStorage } from 'node:async_hooks';
import { processGlobal } from '../../utils/process-global.js';
import type { FollowUps } from './after-commit-follow-ups.js';

/** The place of code in the tree. */
export interface Frame {
  outer: Frame | undefined;
  node: TreeNode;
  /** Set if the node is a transaction: see `ScopeFrame`. */
  transaction?: unknown;
  /** Set in a `lease.run()` of `acquire()` or `lead()`, unless the lock is a transaction. A run that ends before the release has its own outcome. */
  readonly run?: { readonly hasFailed: boolean; readonly hasEnded: boolean };
  /** Set by {@link runAsStoreRequest}. */
  readonly isAskingStore?: boolean;
}

/** Code that waits for other code of its tree, for example for a turn. */
export interface Wait {
  /** The nodes that have to end first. */
  blockers(): readonly TreeNode[];
  /** Set if a call inside a transaction waits for a key at the store. The tree doesn't know its holder, so it has no blockers. */
  readonly atStore?: { readonly key: string; readonly askedAt: number; readonly waitTime: number };
}

/** Something that code runs inside. */
export interface TreeNode {
  /**
   * Tells nodes apart, because `instanceof` fails between copies of this package. A `step` is work of a transaction, such as a
   * query. A `request` is one of HTTP, and a `mark` that of a manual transaction.
   * `ended call` and `ended` replace nodes that are over, so that their memory is freed.
   */
  readonly kind: 'call' | 'transaction' | 'step' | 'request' | 'mark' | 'ended call' | 'ended';
  /**
   * Whether code that it started now runs as if outside. A call is over once it is done and begins to release its locks, and a
   * transaction once it is committed, or forgotten (`Level.isForgotten`). A lost call, and a rolled-back transaction with locks, are never
   * over, because their late code must still fail.
   */
  readonly isOver: boolean;
  /** Whether the call has rejected, or the transaction was rolled back. */
  readonly hasFailed?: boolean;
  /** Of a call, also an ended one: its method, and its application's list for `afterCommit()`. */
  readonly label?: string;
  readonly followUps?: FollowUps;
  /** The waits of the code inside it. */
  waits?: Set<Wait>;
  /** When the code inside it last made progress, by `performance.now()`. */
  activeAt?: number;
  /** Number of steps that are running inside it. A node with one counts as making progress. */
  runningSteps?: number;
}

/** A locked call, as the tree sees it. */
export interface CallNode extends TreeNode {
  readonly kind: 'call';
  /** Its method, for messages: `StockService.decrease`. */
  readonly label: string;
  readonly keys: readonly string[];
  /** True for `acquire()` and `lead()`, whose caller releases the lease at a time that the library doesn't know. */
  readonly isReleasedByCaller: boolean;
  /** Whether it has all its locks, and has not released them. */
  readonly isHolding: boolean;
  /** Whether its work has ended, or its caller has released it. A nested call may still keep its locks. */
  readonly isDone: boolean;
  /** Whether a listener has made it, with a transaction and a key of the event's sender. The sender must not commit without it. */
  readonly commitsWithSender?: boolean;
  /** Resolves when its work has ended. */
  done(): Promise<unknown>;
  /** Resolves after its release, to whether it succeeded. */
  succeeded(): Promise<boolean>;
}

const frames = processGlobal('tree', () => new AsyncLocalStorage<Frame | undefined>());

/** The code that has emitted an event. */
export interface Sender {
  readonly frame: Frame;
  /** The arguments of the event. */
  readonly event: readonly unknown[];
  /**
   * Set while `emitAsync()` waits for its listeners, which then count as a part of the sending code. `outer` is the sender of that code,
   * if it is a listener itself.
   */
  awaiting?: { readonly outer: Sender | undefined } | undefined;
}

/** `emit()`, `emitAsync()` and `publish()` set it for their listeners. */
export const senders = processGlobal('senders', () => new AsyncLocalStorage<Sender | undefined>());

/** The place of the running code. It may include nodes that are over. */
export function currentFrame(): Frame | undefined {
  return frames.getStore();
}

/** {@link currentFrame} without the nodes that are over, which it unlinks. Otherwise a method that schedules itself again would keep all its earlier runs. */
export function activeFrame(): Frame | undefined {
  const innermost = firstLiving(frames.getStore());
  for (let frame = innermost; frame !== undefined; frame = frame.outer)
    frame.outer = firstLiving(frame.outer);
  return innermost;
}

function firstLiving(from: Frame | undefined): Frame | undefined {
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
 * Like {@link runAt}, for the rest of the running code. Its callers up to the last `await` get the frame too, and so does all that they
 * start afterwards.
 */
export function enterFrame(frame: Frame): void {
  frames.enterWith(frame);
}

/** Asks a strategy for a lock, or for its release. It may keep its locks in the application's database, beside the transaction of the running code. */
export function runAsStoreRequest<T>(ask: () => T): T {
  const frame = currentFrame();
  return frame === undefined ? ask() : frames.run({ ...frame, isAskingStore: true }, ask);
}

export function runInside<T>(node: TreeNode, work: () => T): T {
  return frames.run({ outer: activeFrame(), node }, work);
}

/** The nodes from a frame outwards. */
export function nodesOf(innermost: Frame | undefined): readonly TreeNode[] {
  const nodes: TreeNode[] = [];
  for (let frame = innermost; frame !== undefined; frame = frame.outer) nodes.push(frame.node);
  return nodes;
}

export function isCall(node: TreeNode): node is CallNode {
  return node.kind === 'call';
}

/** The innermost call that holds its locks. */
export function holderAround(innermost: Frame | undefined): CallNode | undefined {
  for (let frame = innermost; frame !== undefined; frame = frame.outer) {
    if (isCall(frame.node) && frame.node.isHolding) return frame.node;
  }
  return undefined;
}

/** The keys that the calls around a frame hold. */
export function heldKeys(innermost: Frame | undefined): readonly string[] {
  const keys: string[] = [];
  for (let frame = innermost; frame !== undefined; frame = frame.outer) {
    if (isCall(frame.node) && frame.node.isHolding) keys.push(...frame.node.keys);
  }
  return keys;
}
