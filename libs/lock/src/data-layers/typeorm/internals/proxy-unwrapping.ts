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
 * Like {@link sourceBehind}, but unwraps only a proxy that replaces methods, as the proxies of Nest's option `instrument` do. Any other
 * proxy is kept, because in a multi-tenant application it may lead to another database at each call, or prepare runners for the current
 * tenant. A proxy is also kept while it shows the driver of another data source.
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
 * Returns the runner behind a proxy. The library must recognise both objects, because a proxy runs some calls on the runner itself, and the
 * runner's manager runs all its calls there.
 */
export function withoutProxy(runner: Runner): Runner {
  return types.isProxy(runner) ? runnerBehind(runner) : runner;
}
