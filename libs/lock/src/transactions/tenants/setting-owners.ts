/**
 * Decides whose settings, such as the tenant, a statement runs with. Usually they are those of the running code's level. But the code may
 * use the handle of a transaction further out:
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
 * The transaction or savepoint whose session settings, such as a tenant, a query through a `tx` gets. That is the savepoint of the running
 * code, but without the nested transactions with their own settings (`ownsSettings`) that the code has entered since it got the `tx`.
 */
function ownerThrough(handle: Level, running: Level): Level {
  const chain = settingsChainOf(running);
  const position = chain.indexOf(handle.effective);
  if (position < 0) return handle.effective;
  return chain[chain.slice(0, position).findLastIndex(({ ownsSettings }) => ownsSettings) + 1];
}

/**
 * Runs an operation of a `tx` or entity manager, so that its statements get that object's session settings, such as the tenant, even if the
 * calling code is in a savepoint with other settings.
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
 * Finds the entry of the async context that gives the running code the session settings of another transaction or savepoint, as when the
 * code uses an outer `tx`. Undefined if the code has the settings of its own savepoint.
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
