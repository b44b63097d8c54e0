import {
  LeaseAround,
  type LockInspection,
  type LockRequest,
  type LockState,
  type LockStrategy,
  type OwnLease,
  type StrategyLease,
} from '../contracts/lock-strategy.js';
import {
  addAlias,
  addHiddenOldFields,
  aliasedStrategies,
  withoutUndefined,
  withRequestName,
} from '../contracts/old-aliases.js';

/**
 * Fills in what the types let a user's strategy leave out: the `key` of a lease, and `key` and `holders` of an inspection. Its
 * requests also get their `name`. The strategy is changed in place, because programs compare it with what the provider returns.
 */
export function completeStrategy(given: LockStrategy): LockStrategy {
  // The provider refuses what is no strategy.
  if (typeof given?.acquire !== 'function' || aliasedStrategies.has(given)) return given;
  const strategy = Object.isExtensible(given) ? given : (Object.create(given) as LockStrategy);
  intercept(strategy, 'acquire', async (acquire, request) => {
    const named = withRequestName(request as LockRequest);
    return completeLease(await acquire(named), named.key);
  });
  intercept(strategy, 'inspect', async (inspect, key) => completeInspection(await inspect(key), key));
  aliasedStrategies.add(strategy);
  return strategy;
}

/** Whether the shut-down calls the strategy's `drain`. A `drain` with parameters is a helper that happens to have this name. */
export function isDrainedAtShutDown(strategy: LockStrategy): boolean {
  return strategy.rejectWaiters === undefined && strategy.drain?.length === 0;
}

function completeLease(lease: OwnLease, key: string): StrategyLease {
  const name = (lease.name ?? lease.key ?? key) as string;
  // The lease's `key` may be a private member with another meaning, such as its key in Redis.
  const hasRightKey = lease.key === key || lease.key === name;
  if (!hasRightKey && ('key' in lease || !Object.isExtensible(lease)))
    return new NamedLease(lease as StrategyLease, name);
  addAlias(lease, 'key', name);
  addAlias(lease, 'name', name);
  return lease as StrategyLease;
}

/** An answer without `holders` describes its one holder in fields of its own. */
function completeInspection(answer: LockInspection, key: string): LockState {
  const { held, holder = 'an unknown holder', since, heldFor, remaining, token } = answer;
  const {
    holders = held ? [{ name: holder, ...withoutUndefined({ since, heldFor, remaining, token }) }] : [],
  } = answer;
  return addHiddenOldFields({ ...answer, key: answer.key ?? key, holders });
}

/** Stands in for a lease whose `key` is wrong, or can't be added. */
class NamedLease extends LeaseAround {
  constructor(
    lease: StrategyLease,
    readonly name: string,
  ) {
    super(lease);
  }

  override get key(): string {
    return this.name;
  }

  release(): Promise<void> {
    return this.lease.release();
  }
}

type Method<Name extends 'acquire' | 'inspect'> = NonNullable<LockStrategy[Name]>;

/** Wraps a method in a proxy, so that a mock of a test keeps its members, such as `mock.calls`. */
function intercept<Name extends 'acquire' | 'inspect'>(
  strategy: LockStrategy,
  name: Name,
  around: (method: Method<Name>, argument: Parameters<Method<Name>>[0]) => Promise<unknown>,
): void {
  const method = strategy[name];
  if (method === undefined) return;
  const value = new Proxy(method, {
    apply: (_method, self: unknown, [argument]: [never]) =>
      around(method.bind(self) as Method<Name>, argument),
  });
  Object.defineProperty(strategy, name, { value, configurable: true, writable: true });
}
