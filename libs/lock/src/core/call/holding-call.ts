import type { ResolvedLockOptions } from '../../contracts/options/lock-options.js';
import { currentFrame, nodesOf, type CallNode, type TreeNode } from '../call-tree/frames.js';
import type { Hold } from '../call-tree/hold.js';

/** A locked call with its locks, as transactions and data layers see it. */
export interface HoldingCall extends CallNode {
  /** In the order in which they were taken. Empty if the work runs without a lock. */
  readonly holds: readonly Hold[];
  readonly options: ResolvedLockOptions;
  /** Those of its method, until it is done. */
  readonly args?: readonly unknown[] | undefined;
  /** When it had all its keys, by `performance.now()`. */
  readonly heldSince: number;
  /** Why it fails at the end of its work, even if that has caught this error. */
  deferredError?: Error | undefined;
  /** The errors that `notFound` has made for missing rows inside it. */
  notFoundErrors?: Set<unknown> | undefined;
  /** What its work threw. */
  readonly failure?: { readonly error: unknown } | undefined;
  /** Aborts when one of its locks is lost. */
  readonly signal: AbortSignal;
  readonly isLost: boolean;
  /** Its place in the pool's queue from before its wait for the locks. Only the data layer that made it can read it. */
  readonly placeInPool?: object | undefined;
  /** Set by a data layer that can tell the wait for a connection from the begin of the transaction. */
  poolWait?: PoolWait | undefined;
  /** @throws a lock was lost or released. */
  assertHeld(): void;
  /** Keeps its locks until the returned function is called, and for one `ttl` after the call at most. */
  beginWrite(): () => void;
}

/** When a holder waited for its connection, by `performance.now()`. */
export interface PoolWait {
  readonly from: number;
  /** Infinity while it waits. */
  to: number;
}

const NONE: readonly HoldingCall[] = [];

/** The locked calls around the running code, the innermost first. They may have ended. */
export function callsAround(): readonly HoldingCall[] {
  const frame = currentFrame();
  return frame === undefined ? NONE : nodesOf(frame).filter(isHoldingCall);
}

export function isHoldingCall(node: TreeNode): node is HoldingCall {
  return node.kind === 'call';
}
