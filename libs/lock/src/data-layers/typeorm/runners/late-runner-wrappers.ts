/**
 * Handles a **late wrapper**: a wrapper that the application puts around `createQueryRunner()` after startup, and so around the library's
 * patch. Such a wrapper may, for example, send `SET app.tenant_id` on each new runner.
 *
 * Inside a locked method with a transaction, the first runner takes the connection from the pool, and all further runners share it. This
 * file decides whether the wrapper runs for those further runners:
 *
 * - Normally it does, because it may set another tenant id for each runner.
 * - It doesn't if the wrapper replaces a runner's lifecycle method, such as `connect` or `release`. The replaced `release` would reset the
 *   tenant id in the middle of the transaction.
 */
import { wrapMethod } from '../../../utils/wrap-method.js';
import { handleRegistry, levelOf } from '../../../transactions/handle-registry.js';
import type { JoinedRunner } from '../internals/data-source-record.js';
import { textOfQuery, type Runner } from '../internals/private-members.js';
import type { RunnerLink } from './runner-link.js';

const LIFECYCLE_METHODS = [
  'connect',
  'startTransaction',
  'commitTransaction',
  'rollbackTransaction',
  'release',
] as const;

/**
 * The methods of each new runner, saved before the runner reaches a wrapper that the application has put around `createQueryRunner()` after
 * startup. A comparison later shows which methods that wrapper has replaced.
 */
const earlyMethods = new WeakMap<
  Runner,
  { readonly query: Runner['query']; readonly lifecycle: readonly unknown[] }
>();

/**
 * The runners inside a locked method whose `query` was replaced by the application's wrapper of `createQueryRunner()`: see {@link
 * queueWrappedQuery}.
 */
const queued = new WeakSet<JoinedRunner>();

export function noteEarlyMethods(runner: Runner): void {
  earlyMethods.set(runner, {
    query: runner.query,
    lifecycle: LIFECYCLE_METHODS.map((name) => Reflect.get(runner, name)),
  });
}

/**
 * Whether the application's wrapper of `createQueryRunner()` may run for the query runners that are created inside a locked method. This
 * concerns only a wrapper that was added after startup.
 *
 * Those runners share the connection of the method's transaction. So the answer is false if the wrapper replaces methods such as `release`,
 * because its cleanup would then run in the middle of that transaction.
 */
export function mayWrapJoinedRunners(link: RunnerLink): boolean {
  if (link.hasOtherRunners) return true;
  if (!link.transaction.isOpen) return false;
  const { host } = link;
  return (
    earlyMethods.get(host)?.lifecycle.every((method, index) => method === host[LIFECYCLE_METHODS[index]]) ===
    true
  );
}

/**
 * Called for a new runner that shares the connection of a lock's transaction. If the application has wrapped the runner's `query`, each
 * call of that wrapper gets the connection to itself until it is done. The wrapper may first send `SET app.tenant_id` and then the query,
 * and a parallel query must not change the tenant id in between.
 */
export function queueWrappedQuery(runner: JoinedRunner): void {
  if (!Object.hasOwn(runner, 'query')) return;
  queued.add(runner);
  const { joinedTransaction: transaction } = runner;
  wrapMethod(runner, 'query', (wrapper, request) => {
    const send = (): Promise<unknown> => wrapper(...request) as Promise<unknown>;
    if (!transaction.isOpen) return send();
    const level = levelOf(handleRegistry.get(runner) ?? { transaction });
    return transaction.query(textOfQuery(request[0]), send, send, level);
  });
}

/**
 * Returns the `query` method to call when one runner (`sender`) sends a query through the runner that has the connection (`host`). That is
 * usually `host.query`. But if the application has wrapped `query` on both runners after startup, its wrapper would run twice. So the
 * host's earlier method is returned then.
 */
export function queryOfHost(host: Runner, sender: JoinedRunner): Runner['query'] {
  return (queued.has(sender) ? earlyMethods.get(host)?.query : undefined) ?? host.query;
}
