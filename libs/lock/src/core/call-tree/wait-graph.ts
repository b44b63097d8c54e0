/** Tracks which nested calls wait for each other, in order to detect deadlocks and stalls inside one call tree. */
import { nodesOf, type Frame, type TreeNode, type Wait } from './frames.js';

/**
 * The time after which work without progress, such as a new query, is assumed to be stuck. A nested call that waits for such work, for
 * example for a parallel call with the same key, then fails.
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
 * Records that the code inside the given locked calls and transactions has just made progress. Calls that wait for them give up only after
 * a long time without progress. Returns the current time.
 *
 * @param steps - the change in the number of running operations: 1 when a query begins, for example, and -1 when it ends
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
