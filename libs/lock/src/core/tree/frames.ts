/**
 * Locked calls and transactions form a tree. This folder decides which work belongs to which of them, and sends nothing itself.
 *
 *     call ─► transaction ─┬─► call ─► savepoint ─► query
 *                          └─► savepoint
 *
 * - A **frame** is the place of the running code in the tree: a node, and a link outwards. `AsyncLocalStorage` keeps it.
 * - A **hold** is one node's right to one key. Its owner lends it to one nested call at a time (`hold.ts`, `turns.ts`).
 * - A **level** is a transaction or a savepoint (`level.ts`). The newest has the connection (`connection-queue.ts`).
 * - A **transaction** waits for the work that has begun in it, and decides what becomes of later work (`transaction.ts`).
 */
import { AsyncLocalStorage } from 'node:async_hooks';
import { sharedByCopies } from '../../contracts/shared-by-copies.js';

export interface Frame {
  outer: Frame | undefined;
  node: TreeNode;
  /** Of a level: see `LevelFrame`. */
  transaction?: unknown;
}

/** Code that waits for a turn or for the connection. */
export interface Wait {
  /** The nodes that have to end first. */
  blockers(): readonly TreeNode[];
}

/** Something that code runs inside. It has a `kind`, because `instanceof` fails between copies of this package. */
export interface TreeNode {
  readonly kind: 'call' | 'level' | 'query' | 'save' | 'request' | 'ended call' | 'ended';
  /** Whether it means nothing any more to the code that it started. */
  readonly isOver: boolean;
  readonly hasFailed?: boolean;
  /** The waits of the code inside it. */
  waits?: Set<Wait>;
  /** When the code inside it last got on, by `performance.now()`. */
  activeAt?: number;
  /** Number of running queries inside it. */
  queries?: number;
}

/** A locked call, as the tree sees it. */
export interface CallNode extends TreeNode {
  readonly kind: 'call';
  readonly label: string;
  readonly keys: readonly string[];
  /** Whether the application releases it, at a time that the library doesn't know. */
  readonly isReleasedByCaller: boolean;
  readonly isHolding: boolean;
  readonly isDone: boolean;
  /** Resolves when its work has ended. */
  done(): Promise<unknown>;
  /** Resolves after its release, to whether it succeeded. */
  outcome(): Promise<boolean>;
}

const frames = sharedByCopies('tree', () => new AsyncLocalStorage<Frame | undefined>());

/** The place of the running code, with nodes that are over. */
export function currentFrame(): Frame | undefined {
  return frames.getStore();
}

/** Unlinks and forgets the nodes that are over. Otherwise a method that schedules itself again would keep all its earlier runs. */
export function livingFrame(): Frame | undefined {
  const innermost = firstLiving(frames.getStore());
  for (let frame = innermost; frame !== undefined; frame = frame.outer)
    frame.outer = firstLiving(frame.outer);
  return innermost;
}

function firstLiving(from: Frame | undefined): Frame | undefined {
  let frame = from;
  for (; frame?.node.isOver === true; frame = frame.outer) {
    const { kind, hasFailed } = frame.node;
    if (kind === 'ended call' || kind === 'ended') continue;
    frame.node = { kind: kind === 'call' ? 'ended call' : 'ended', isOver: true, hasFailed };
    frame.transaction = undefined;
  }
  return frame;
}

export function runAt<T>(frame: Frame | undefined, work: () => T): T {
  return frames.run(frame, work);
}

export function runInside<T>(node: TreeNode, work: () => T): T {
  return frames.run({ outer: livingFrame(), node }, work);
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
