/** Whether the application may send statements of its own in a transaction. In doubt, it may. */
import { sharedByDataLayers } from '../../contracts/shared-by-copies.js';
import type { DataSourceRecord } from './data-source-record.js';
import type { Runner } from './private-members.js';

/** The patched methods of query runners that have nothing but TypeORM's own code behind the patch. */
export const plainMethods = sharedByDataLayers('plain-runner-methods', () => new WeakSet<object>());

/** Whether other code has wrapped or overridden the method: on the runner or on its class, before the start or after it. */
export function isWrapped(runner: Runner, method: 'query' | 'stream' | 'startTransaction'): boolean {
  return !plainMethods.has(runner[method]);
}

/** Whether code of the application runs around each query. */
export function hasQueryHooks({ dataSource }: DataSourceRecord, hasWrappedQuery: boolean): boolean {
  return hasWrappedQuery || dataSource.subscribers.some((each) => each.beforeQuery ?? each.afterQuery);
}

/** Whether code of the application runs between the checkout of this runner and its first query. */
export function hasStartHooks(record: DataSourceRecord, runner: Runner): boolean {
  return (
    isWrapped(runner, 'startTransaction') ||
    hasQueryHooks(record, isWrapped(runner, 'query')) ||
    record.dataSource.subscribers.some((each) => each.beforeTransactionStart ?? each.afterTransactionStart)
  );
}

/**
 * Whether a hook acts only at the real commit, where it sees only the `data` of the host. It would lose the events in a joined runner's
 * own `data`. That is a wrapper of the commit that the joined runner lacks, or a subscriber that waits for depth 1. The answer is needed
 * before that subscriber first runs, so only its source can tell.
 */
export function awaitsRealCommit({ dataSource }: DataSourceRecord, host: Runner, joined: Runner): boolean {
  const commit = 'commitTransaction';
  if (!Object.hasOwn(joined, commit) && !host[commit].toString().includes('RELEASE SAVEPOINT')) return true;
  return dataSource.subscribers.some(
    ({ beforeTransactionCommit: hook, constructor }) =>
      typeof hook === 'function' && [hook, constructor].join().includes('transactionDepth'),
  );
}
