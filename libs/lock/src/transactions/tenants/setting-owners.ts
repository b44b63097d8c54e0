/**
 * Decides whose session settings, such as the tenant, a statement runs with. Usually they are those of the innermost transaction or
 * savepoint around the running code. But the code may use the `tx` of an outer transaction:
 *
 *     db.transaction((outer) => db.transaction((inner) => outer.query(…)))
 *
 * Without the lock these are two connections, so that query must get the tenant of `outer`.
 */
import { currentFrame, runInside, type TreeNode } from '../../core/call-tree/frames.js';
import type { Level } from '../state/transaction-level.js';
import { settingsChainOf } from './setting-values.js';

interface Owner extends TreeNode {
  readonly settingsOf: Level;
  /**
   * Whether the running code is a transaction's start hook, such as `onBegin`, that runs again for a nested call: see
   * `start-hook-replay.ts`.
   */
  readonly isReplay: boolean;
}

/**
 * Finds the transaction or savepoint whose session settings, such as a tenant, apply to a query on a `tx`. Normally that is `running`.
 *
 * But code in a nested transaction may use the outer `tx`. If the nested transaction has its own settings (`ownsSettings`), they don't
 * apply to that query, because without the lock they would be on another connection.
 *
 * @param handle - the transaction or savepoint that the `tx` belongs to
 * @param running - the transaction or savepoint that the running code is in
 */
function ownerThrough(handle: Level, running: Level): Level {
  const chain = settingsChainOf(running);
  const position = chain.indexOf(handle.effective);
  if (position < 0) return handle.effective;
  return chain[chain.slice(0, position).findLastIndex(({ ownsSettings }) => ownsSettings) + 1];
}

/**
 * Runs an operation that was called on a `tx` or entity manager, with the session settings of that object's transaction, such as its
 * tenant. This matters if the calling code is in a nested transaction with other settings, but uses the outer `tx`.
 */
export function runThroughHandle<T>(handle: Level, running: Level, work: () => T): T {
  if (handle === running) return work();
  const owner = ownerThrough(handle, running);
  return owner === running ? work() : runInside(nodeOf(owner, false), work);
}

export function runAsStartHook<T>(level: Level, hook: () => T): T {
  return runInside(nodeOf(level, true), hook);
}

/**
 * Finds out whether the running code must use the session settings, such as the tenant, of a specific transaction or savepoint. For
 * example, code in a nested transaction may query through the outer `tx`, and must then get the outer tenant.
 *
 * @returns the marker in the async context that names this transaction or savepoint, or undefined if there is no such marker.
 */
export function settingsOwnerAround(): Owner | undefined {
  let found: Owner | undefined;
  for (let frame = currentFrame(); frame && frame.node.kind !== 'transaction'; frame = frame.outer) {
    const { node } = frame;
    if (isOwner(node) && (found === undefined || node.isReplay)) found = node;
  }
  return found;
}

function nodeOf(settingsOf: Level, isReplay: boolean): Owner {
  return { kind: 'step', isOver: false, settingsOf, isReplay: isReplay };
}

function isOwner(node: TreeNode): node is Owner {
  return 'settingsOf' in node;
}
