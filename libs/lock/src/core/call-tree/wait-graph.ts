import { nodesOf, type Frame, type TreeNode, type Wait } from './frames.js';

/** A wait inside one tree fails after this time without any progress of the work that it waits for. */
export const MAX_STANDSTILL_MS = 30_000;

/** Notes a wait at all nodes around it, until the returned function is called. */
export function noteWait(frame: Frame | undefined, wait: Wait): () => void {
  const nodes = nodesOf(frame);
  for (const node of nodes) (node.waits ??= new Set()).add(wait);
  return () => nodes.forEach(({ waits }) => waits?.delete(wait));
}

/** Whether the blockers of a wait are waiting for it in turn. It assumes that each node awaits the code inside it. */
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

/** Notes that the code inside these nodes makes progress. `steps`: 1 when a step begins, -1 when it ends. Returns the time. */
export function noteProgress(nodes: readonly TreeNode[], steps = 0): number {
  const now = performance.now();
  for (const node of nodes) {
    node.activeAt = now;
    node.runningSteps = (node.runningSteps ?? 0) + steps;
  }
  return now;
}

/** Milliseconds for which the blockers of a wait have made no progress, counted from `since` at most. */
export function standstillOf(wait: Wait, since: number): number {
  const now = performance.now();
  const times = wait
    .blockers()
    .map(({ activeAt = 0, runningSteps = 0 }) => (runningSteps > 0 ? now : activeAt));
  return now - Math.max(since, ...times);
}
