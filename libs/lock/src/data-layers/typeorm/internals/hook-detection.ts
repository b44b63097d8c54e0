/**
 * Detects whether the application has subscribers or wrappers around TypeORM's query runners. Such hooks may send statements of their own
 * in a lock's transaction, for example `SET app.tenant_id` in a multi-tenant application. In doubt, these functions report a hook.
 */
import { processGlobal } from '../../../utils/process-global.js';
import type { DataSourceRecord } from './data-source-record.js';
import type { Runner } from './private-members.js';

export const WATCHED_METHODS = [
  'query',
  'stream',
  'startTransaction',
  'commitTransaction',
  'release',
] as const;

type WatchedMethod = (typeof WATCHED_METHODS)[number];

/** The methods of query runners that the application has not wrapped. Each has only TypeORM's own code and the library's patch. */
export const plainMethods = processGlobal('plain-runner-methods', () => new WeakSet<object>());

/** Whether other code has wrapped or overridden the method, on the runner or on its class, before or after startup. */
export function isWrapped(runner: Runner, method: WatchedMethod): boolean {
  return !plainMethods.has(Reflect.get(runner, method));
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
    hasStartSubscribers(record)
  );
}

export function hasStartSubscribers({ dataSource }: DataSourceRecord): boolean {
  return dataSource.subscribers.some((each) => each.beforeTransactionStart ?? each.afterTransactionStart);
}
