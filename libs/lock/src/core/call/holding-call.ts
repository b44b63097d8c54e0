/**
 * Finds the locked calls around the running code. The library's transaction code and ORM adapters use this file, so that they needn't
 * import `LockExecutor`.
 */
import type { ResolvedLockOptions } from '../../contracts/options/lock-options.js';
import { currentFrame, nodesOf, type CallNode, type TreeNode } from '../call-tree/frames.js';
import type { Hold } from '../call-tree/hold.js';

/** A locked call together with its locks. This is the view of a call that the library's transaction code and ORM adapters get. */
export interface HoldingCall extends CallNode {
  /**
   * The call's locks, one per key, in the order in which they were acquired. Empty if the work runs without a lock (`whenUnavailable:
   * 'run'`).
   */
  readonly holds: readonly Hold[];
  readonly options: ResolvedLockOptions;
  /** The arguments of the locked method. Cleared when the call is done. */
  readonly args?: readonly unknown[] | undefined;
  /** When the call had acquired all its keys, by `performance.now()`. */
  readonly heldSince: number;
  /**
   * An error that the call throws when its work ends, even if the work has caught the error. It is set, for example, when the library
   * rejects one of the call's writes.
   */
  deferredError?: Error | undefined;
  /** The error that the call's work threw, if any. */
  readonly failure?: { readonly error: unknown } | undefined;
  /** Aborts when one of the call's locks is lost. */
  readonly signal: AbortSignal;
  readonly isLost: boolean;
  /**
   * The call's place in the queue for a pooled database connection. It is reserved before the call waits for its locks, so that the call
   * doesn't go to the back of that queue afterwards. Only the ORM integration that created the value can read it.
   */
  readonly placeInPool?: object | undefined;
  /** How long the call waited for a pooled connection. Set only by a data layer that can measure this wait separately from the BEGIN. */
  poolWait?: PoolWait | undefined;
  /** Throws if one of the call's locks was lost or released. */
  assertHeld(): void;
  /**
   * Called when a write begins, which the method may not await. Keeps the call's locks until the returned function is called, but at most
   * for one `ttl` after the call has ended.
   */
  beginWrite(): () => void;
}

/** The period in which a call that held its locks waited for a pooled connection, by `performance.now()`. */
export interface PoolWait {
  readonly from: number;
  /** When the call got its connection. Infinity while the call is still waiting for one. */
  to: number;
}

const NONE: readonly HoldingCall[] = [];

/** The locked calls around the running code, the innermost first. Some of these calls may have ended already. */
export function callsAround(): readonly HoldingCall[] {
  const frame = currentFrame();
  return frame === undefined ? NONE : nodesOf(frame).filter(isHoldingCall);
}

export function isHoldingCall(node: TreeNode): node is HoldingCall {
  return node.kind === 'call';
}
