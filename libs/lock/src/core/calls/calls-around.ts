import { currentFrame, isCall, nodesOf, type CallNode } from '../tree/frames.js';
import type { Hold } from '../tree/hold.js';

/** A locked call with its locks. */
export interface HoldingCall extends CallNode {
  readonly holds: readonly Hold[];
  /** Keeps its locks until the returned function is called, even if the call ends first. */
  beginWrite(): () => void;
}

/** The locked calls around the running code, the innermost first. They may have ended. */
export function callsAround(): readonly HoldingCall[] {
  return nodesOf(currentFrame()).filter(isCall) as HoldingCall[];
}
