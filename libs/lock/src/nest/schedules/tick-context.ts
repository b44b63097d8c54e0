/**
 * The async context of a tick. A cron sets each timer in the callback of the last one. So after `start()` or `setTime()` in a locked
 * call, all later ticks run inside that call, and its failure would make the library refuse their writes for good.
 */
import { isHoldingCall } from '../../core/call/holding-call.js';
import { currentFrame, isCall, runAt, type TreeNode } from '../../core/call-tree/frames.js';
import { outsideLocks } from '../../core/context/outside-locks.js';

/** Runs a tick outside the failed calls and transactions around it. It stays inside those that go on, such as a leader's or a test's. */
export function outsideFailed<T>(tick: () => T): T {
  let frame = currentFrame();
  let isInsideFailed = false;
  for (; frame !== undefined && !goesOn(frame.node); frame = frame.outer)
    isInsideFailed ||= hasFailed(frame.node);
  return isInsideFailed ? outsideLocks(() => runAt(frame, tick)) : tick();
}

function hasFailed(node: TreeNode): boolean {
  return node.hasFailed === true || (isHoldingCall(node) && node.isLost);
}

function goesOn(node: TreeNode): boolean {
  if (node.isOver || hasFailed(node)) return false;
  return isCall(node) ? node.isHolding : node.kind === 'transaction' || node.kind === 'mark';
}
