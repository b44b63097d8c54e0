/**
 * Keeps the runs of a cron job out of the async context of a locked call that has failed.
 *
 * A cron job sets each timer in the callback of the previous timer. So if a locked method calls `start()` or `setTime()`, all later runs
 * inherit that call's async context. If the call then failed, the library would reject the writes of those runs forever.
 */
import { isHoldingCall } from '../../core/call/holding-call.js';
import { currentFrame, isCall, runAt, type TreeNode } from '../../core/call-tree/frames.js';
import { outsideLocks } from '../../core/context/outside-locks.js';

/**
 * Calls `tick`, one scheduled run of a job, outside the async context of any locked call or transaction that has failed.
 *
 * A job's timer inherits the async context of the code that started it. If that code has failed since, the library would reject the job's
 * database writes. A context that is still active is kept, such as that of a `@Leader` method or a test's transaction.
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
