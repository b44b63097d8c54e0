/**
 * Forwards the queries of joined runners to the **host** runner, which is the runner that has taken the transaction's connection. The
 * application may have wrapped the host's `query`, and a joined runner lacks those wrappers. So if there are any, a joined runner relays
 * each query to the host, after the query has passed the gate.
 */
import { currentFrame, type TreeNode } from '../../../core/call-tree/frames.js';
import type { JoinedRunner } from '../internals/data-source-record.js';
import type { Runner } from '../internals/private-members.js';

/** The queries that are being relayed. The key is the step of the transaction that has the connection for the query. */
const relays = new WeakMap<TreeNode, { readonly sender: JoinedRunner; readonly host: Runner }>();

/** Sends a joined runner's query through the host. Meanwhile the host has the sender's `data`, so that TypeORM's logger sees that. */
export async function relay<T>(sender: JoinedRunner, host: Runner, send: () => Promise<T>): Promise<T> {
  const step = currentFrame()?.node;
  if (step !== undefined) relays.set(step, { sender, host });
  const [own, shown] = [host.data, sender.eventRunner.data];
  host.data = shown;
  try {
    return await send();
  } finally {
    if (host.data === shown) host.data = own;
  }
}

/**
 * If the running code is relaying a query to this runner, returns the joined runner that has sent the query. Otherwise returns `runner`.
 */
export function senderOf(runner: Runner): Runner {
  const step = currentFrame()?.node;
  const relayed = step?.isOver === false ? relays.get(step) : undefined;
  return relayed?.host === runner ? relayed.sender : runner;
}
