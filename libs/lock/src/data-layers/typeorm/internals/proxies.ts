/** Finds TypeORM's own objects behind the proxies that Nest's container may hold. Repositories and runners know only those objects. */
import { types } from 'node:util';
import { hasMethods } from '../../../utils/private-members.js';
import { attempt, ownValue } from '../../../utils/provider-proxies.js';
import { isDataSource, runnerBehind, sourceOf, type Runner, type Source } from './private-members.js';

/** The data source that a proxy wraps. Any other provider stays as it is. */
export function sourceBehind<T>(provided: T): T {
  if (!types.isProxy(provided) || !attempt(() => hasMethods(provided, 'createQueryRunner'))) return provided;
  const source = attempt(() => sourceOf(Object(ownValue(provided as object, 'driver')) as Source['driver']));
  return isDataSource(source) ? (source as T) : provided;
}

/**
 * {@link sourceBehind} for a proxy that replaces methods, as that of Nest's option `instrument` does. Any other proxy stays, because it
 * may stand for another tenant at each call, or prepare runners for one. So does one that shows another tenant's driver now.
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

/** The proxy of a runner runs some calls on the runner itself, and the runner's manager runs all there. */
export function withoutProxy(runner: Runner): Runner {
  return types.isProxy(runner) ? runnerBehind(runner) : runner;
}
