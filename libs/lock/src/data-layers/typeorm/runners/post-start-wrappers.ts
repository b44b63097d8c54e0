/**
 * What a wrapper of `createQueryRunner()` gets inside a transactional call, if the application has added it after the start.
 *
 * - If it wraps a step of a connection's life, it gets only the runner that has the connection. On a joined runner, it would reset the
 *   tenant in the middle of the transaction.
 * - Otherwise it gets each joined runner too, because it may give each runner another tenant.
 */
import { wrapMethod } from '../../../utils/wrap-method.js';
import { handleRegistry, levelOf } from '../../../transactions/handle-registry.js';
import type { JoinedRunner } from '../internals/data-source-record.js';
import { textOfQuery, type Runner } from '../internals/private-members.js';
import type { RunnerLink } from './runner-link.js';

const LIFE = ['connect', 'startTransaction', 'commitTransaction', 'rollbackTransaction', 'release'] as const;

/** The methods that each runner had before those wrappers got it. */
const earlyMethods = new WeakMap<
  Runner,
  { readonly query: Runner['query']; readonly life: readonly unknown[] }
>();

/** The joined runners whose `query` they have wrapped. */
const queued = new WeakSet<JoinedRunner>();

export function noteEarlyMethods(runner: Runner): void {
  earlyMethods.set(runner, { query: runner.query, life: LIFE.map((name) => Reflect.get(runner, name)) });
}

export function mayWrapJoinedRunners(link: RunnerLink): boolean {
  if (link.hasOtherRunners) return true;
  if (!link.transaction.isOpen) return false;
  const { host } = link;
  return earlyMethods.get(host)?.life.every((method, index) => method === host[LIFE[index]]) === true;
}

/** Gives a wrapper of `query` the connection for all its statements, so that a parallel query can't reset its tenant. */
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

/** The host's `query`, without the wrappers that the sender has itself. */
export function queryOfHost(host: Runner, sender: JoinedRunner): Runner['query'] {
  return (queued.has(sender) ? earlyMethods.get(host)?.query : undefined) ?? host.query;
}
