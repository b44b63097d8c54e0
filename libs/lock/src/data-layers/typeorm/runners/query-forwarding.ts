/**
 * A joined runner lacks the wrappers that the application has given to the **host**: the runner that has taken the connection. If there
 * are any, it relays each query that has passed the gate to the host.
 */
import { currentFrame, type TreeNode } from '../../../core/call-tree/frames.js';
import type { JoinedRunner } from '../internals/data-source-record.js';
import type { Runner } from '../internals/private-members.js';

/** By the step of the transaction that has the connection for the query. */
const relays = new WeakMap<TreeNode, { readonly sender: JoinedRunner; readonly host: Runner }>();

/** Sends through the host, which meanwhile shows the sender's `data` to the logger. */
export async function relay<T>(sender: JoinedRunner, host: Runner, send: () => Promise<T>): Promise<T> {
  const step = currentFrame()?.node;
  if (step !== undefined) relays.set(step, { sender, host });
  const [own, shown] = [host.data, sender.speaker.data];
  host.data = shown;
  try {
    return await send();
  } finally {
    if (host.data === shown) host.data = own;
  }
}

/** The joined runner whose query the running code relays to this runner, or else this runner. */
export function senderOf(runner: Runner): Runner {
  const step = currentFrame()?.node;
  const relayed = step?.isOver === false ? relays.get(step) : undefined;
  return relayed?.host === runner ? relayed.sender : runner;
}
