/**
 * An application may wrap `createQueryRunner()` after startup, and so around the library's patch. This file decides which runners such a
 * **late wrapper** gets inside a transactional call.
 *
 * - If the wrapper replaces a lifecycle method of its runners, such as `connect` or `release`, it gets only the runner that has the
 *   connection. On a joined runner, its `release` would reset the tenant in the middle of the transaction.
 * - Otherwise the wrapper also gets each joined runner, because it may give each runner another tenant.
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

/** The methods that each runner had before the late wrappers got it. */
const earlyMethods = new WeakMap<
  Runner,
  { readonly query: Runner['query']; readonly lifecycle: readonly unknown[] }
>();

/** The joined runners whose `query` a late wrapper has wrapped. */
const queued = new WeakSet<JoinedRunner>();

export function noteEarlyMethods(runner: Runner): void {
  earlyMethods.set(runner, {
    query: runner.query,
    lifecycle: LIFECYCLE_METHODS.map((name) => Reflect.get(runner, name)),
  });
}

/** Whether the late wrappers may get the joined runners of this transaction: see the two cases at the top of this file. */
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
 * If a late wrapper has wrapped a joined runner's `query`, this queues each call of that `query` as one unit. The wrapper may first set a
 * tenant and then send the query, and a parallel query must not reset the tenant in between.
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
 * The `query` method of the host runner, for a query of `sender`. If the sender has the late wrappers itself, the host's copies of them are
 * left out, so that they don't run twice.
 */
export function queryOfHost(host: Runner, sender: JoinedRunner): Runner['query'] {
  return (queued.has(sender) ? earlyMethods.get(host)?.query : undefined) ?? host.query;
}
