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
  /** Whether the running code is a start hook that runs again for a nested call: see `start-hook-replay.ts`. */
  readonly isReplay: boolean;
}

/**
 * The level whose settings a query through this handle gets. That is the level of the running code, without the scopes (savepoints with
 * `ownsSettings`) that the code has entered since it got the handle.
 */
function ownerThrough(handle: Level, running: Level): Level {
  const chain = settingsChainOf(running);
  const position = chain.indexOf(handle.effective);
  if (position < 0) return handle.effective;
  return chain[chain.slice(0, position).findLastIndex(({ ownsSettings }) => ownsSettings) + 1];
}

/** Runs an operation of a handle, so that its statements get the settings that belong to the handle. */
export function runThroughHandle<T>(handle: Level, running: Level, work: () => T): T {
  if (handle === running) return work();
  const owner = ownerThrough(handle, running);
  return owner === running ? work() : runInside(nodeOf(owner, false), work);
}

export function runAsStartHook<T>(level: Level, hook: () => T): T {
  return runInside(nodeOf(level, true), hook);
}

/** The node that gives the running code the settings of another level. Undefined if the code has the settings of its own level. */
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
