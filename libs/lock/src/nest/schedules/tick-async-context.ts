/**
 * Keeps the ticks of a cron job out of the async context of a failed call.
 *
 * A cron job sets each timer in the callback of the previous timer. So if a locked method calls `start()` or `setTime()`, all later ticks
 * inherit that call's async context. If the call then failed, the library would reject the writes of those ticks forever.
 */
import { isHoldingCall } from '../../core/call/holding-call.js';
import { currentFrame, isCall, runAt, type TreeNode } from '../../core/call-tree/frames.js';
import { outsideLocks } from '../../core/context/outside-locks.js';

/**
 * Runs a tick outside any failed calls and transactions around it. The tick stays inside those that are still active, such as a leader's or
 * a test's.
 */
export function runOutsideFailedCalls<T>(tick: () => T): T {
  let frame = currentFrame();
  let isInsideFailed = false;
  for (; frame !== undefined && !isStillActive(frame.node); frame = frame.outer)
    isInsideFailed ||= hasFailed(frame.node);
  return isInsideFailed ? outsideLocks(() => runAt(frame, tick)) : tick();
}

function hasFailed(node: TreeNode): boolean {
  return node.hasFailed === true || (isHoldingCall(node) && node.isLost);
}

function isStillActive(node: TreeNode): boolean {
  if (node.isOver || hasFailed(node)) return false;
  return isCall(node) ? node.isHolding : node.kind === 'transaction' || node.kind === 'mark';
}
