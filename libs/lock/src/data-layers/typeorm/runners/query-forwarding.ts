/**
 * Makes the queries of a locked method pass the wrappers that the application has put around a runner's `query`. Only the **host** runner,
 * which has taken the transaction's connection from the pool, has those wrappers. The runners that repositories get inside the method share
 * that connection, and lack them. So if there are any wrappers, those runners relay each query to the host, once the transaction lets the
 * query run.
 */
import { currentFrame, type TreeNode } from '../../../core/call-tree/frames.js';
import type { JoinedRunner } from '../internals/data-source-record.js';
import type { Runner } from '../internals/private-members.js';

/**
 * The queries that one runner (`sender`) is sending right now through the runner that has the connection (`host`). The key is the node that
 * stands for the running query in the async context.
 */
const relays = new WeakMap<TreeNode, { readonly sender: JoinedRunner; readonly host: Runner }>();

/**
 * Sends a query of `sender` through `host`, the runner that has the transaction's connection and the application's wrappers. Meanwhile
 * `host.data` is that of the sender, so that TypeORM's logger sees the sender's values.
 */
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
 * Returns the runner on which the application has made the running query. That is `runner` itself, unless {@link relay} is passing the
 * query of another runner through it.
 */
export function senderOf(runner: Runner): Runner {
  const step = currentFrame()?.node;
  const relayed = step?.isOver === false ? relays.get(step) : undefined;
  return relayed?.host === runner ? relayed.sender : runner;
}
