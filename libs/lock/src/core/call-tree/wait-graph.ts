/** Tracks which nested calls wait for each other, in order to detect deadlocks and stalls inside one call tree. */
import { nodesOf, type Frame, type TreeNode, type Wait } from './frames.js';

/**
 * If a nested call waits for a parallel call or savepoint under the same caller, it fails once that other work has made no progress for
 * this long.
 */
export const MAX_STANDSTILL_MS = 30_000;

/**
 * Records that the code in an async context is waiting, at all locked calls and transactions around that code, so that deadlocks can be
 * detected. The returned function removes the record.
 */
export function noteWait(frame: Frame | undefined, wait: Wait): () => void {
  const nodes = nodesOf(frame);
  for (const node of nodes) (node.waits ??= new Set()).add(wait);
  return () => nodes.forEach(({ waits }) => waits?.delete(wait));
}

/**
 * Whether a waiting call is in a deadlock: the calls that it waits for are, directly or indirectly, waiting for it. Assumes that each call
 * or transaction awaits all code inside it.
 */
export function isInCycle(wait: Wait): boolean {
  const reached = new Set(wait.blockers());
  for (const { waits = [] } of reached) {
    for (const other of waits) {
      if (other === wait) return true;
      for (const blocker of other.blockers()) reached.add(blocker);
    }
  }
  return false;
}

/**
 * Records that the code inside these calls and transactions has made progress, so that calls which wait for them don't give up. Returns the
 * current time.
 *
 * @param steps - 1 when a step such as a query begins, and -1 when it ends
 */
export function noteProgress(nodes: readonly TreeNode[], steps = 0): number {
  const now = performance.now();
  for (const node of nodes) {
    node.activeAt = now;
    node.runningSteps = (node.runningSteps ?? 0) + steps;
  }
  return now;
}

/**
 * Milliseconds for which none of the calls and transactions that block a waiting call has made progress. Time before `since` doesn't count.
 */
export function standstillOf(wait: Wait, since: number): number {
  const now = performance.now();
  const times = wait
    .blockers()
    .map(({ activeAt = 0, runningSteps = 0 }) => (runningSteps > 0 ? now : activeAt));
  return now - Math.max(since, ...times);
}
