/**
 * Finds TypeORM's own objects behind proxies. Nest's container may hold a proxy of a data source, while repositories and query runners
 * refer to the data source itself.
 */
import { types } from 'node:util';
import { hasMethods } from '../../../utils/private-members.js';
import { attempt, ownValue } from '../../../utils/provider-proxies.js';
import { isDataSource, runnerBehind, sourceOf, type Runner, type Source } from './private-members.js';

/** If a provider is a proxy of a data source, returns that data source. Any other provider is returned unchanged. */
export function sourceBehind<T>(provided: T): T {
  if (!types.isProxy(provided) || !attempt(() => hasMethods(provided, 'createQueryRunner'))) return provided;
  const source = attempt(() => sourceOf(Object(ownValue(provided as object, 'driver')) as Source['driver']));
  return isDataSource(source) ? (source as T) : provided;
}

/**
 * Nest may provide a proxy of a data source. This chooses whether the library works with that proxy, or with the data source behind it.
 *
 * - If the proxy's `driver` currently belongs to another data source, the proxy is used.
 * - Otherwise, if the proxy replaces methods, the data source behind it is used. Nest's option `instrument` creates such proxies.
 * - Any other proxy is used as it is. In a multi-tenant application, it may choose the current tenant's database, or prepare query runners
 *   for that tenant.
 */
export function sourceInUse<T extends Record<'driver' | 'createEntityManager' | 'query', unknown>>(
  provided: T,
): T {
  const source = sourceBehind(provided);
  if (source === provided || provided.driver !== source.driver) return provided;
  const hasSameMethods =
    provided.createEntityManager === source.createEntityManager && provided.query === source.query;
  return hasSameMethods ? provided : source;
}

/**
 * Returns the real query runner if `runner` is a proxy of one. The library must treat both objects as the same runner, because some queries
 * bypass the proxy. For example, `runner.manager` always uses the real runner.
 */
export function withoutProxy(runner: Runner): Runner {
  return types.isProxy(runner) ? runnerBehind(runner) : runner;
}
