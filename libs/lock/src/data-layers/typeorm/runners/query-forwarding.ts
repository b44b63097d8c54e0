/**
 * Makes all queries of a locked method pass through the wrappers that the application has put around a query runner's `query`.
 *
 * Only one runner has those wrappers: the **host**, which has taken the transaction's connection from the pool. Repositories inside the
 * method get other runners, which share that connection but lack the wrappers. So those runners pass each query to the host when it is that
 * query's turn on the connection.
 */
import { currentFrame, type TreeNode } from '../../../core/call-tree/frames.js';
import type { JoinedRunner } from '../internals/data-source-record.js';
import type { Runner } from '../internals/private-members.js';

/**
 * For each query that {@link relay} is passing from one query runner to another: the runner on which the query was made (`sender`), and the
 * runner that sends it (`host`). The map's key is the query's entry in the async context.
 */
const relays = new WeakMap<TreeNode, { readonly sender: JoinedRunner; readonly host: Runner }>();

/**
 * Sends a query that was made on the runner `sender` through another runner, `host`. Only `host` has the application's wrappers of `query`.
 * During the query, `host.data` is replaced by the sender's `data`, so that TypeORM's logger sees the sender's values.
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
