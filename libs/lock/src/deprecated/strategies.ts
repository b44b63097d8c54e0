import { setTimeout as sleep } from 'node:timers/promises';
import { checkDuration, LONGEST_TIMER } from '../contracts/lock-call-options.js';
import { shutdownError } from '../contracts/lock-error.js';
import { DEFAULT_SHUTDOWN_TIMEOUT } from '../core/lock-strategy.provider.js';
import {
  LeaseAround,
  type LockRequest,
  type LockStrategy,
  type LockStrategyFactory,
  type OwnLease,
  type StrategyContext,
  type StrategyLease,
} from '../contracts/lock-strategy.js';
import { sharedByCopies } from '../contracts/shared-by-copies.js';
import { completeInspection } from './inspection.js';
import type { DeprecatedStrategyOptions } from '../contracts/old-members.js';

/** Strategies that take and answer the names of both releases. They are changed in place, because programs compare them. */
const adapted = sharedByCopies('adapted strategies', () => new WeakSet<LockStrategy>());

/** The option `shutdownTimeout`, by the factory that has it, and by the context that this factory was called with. */
export const shutdownTimeouts = sharedByCopies(
  'shutdown timeouts',
  () => new WeakMap<LockStrategyFactory | StrategyContext, number>(),
);

/** Gives a user's strategy `name` beside `key`, and completes its leases and inspections. Either release may have written it. */
export function adaptOwnStrategy(given: LockStrategy): LockStrategy {
  // The provider explains what is no strategy.
  if (typeof given?.acquire !== 'function' || adapted.has(given)) return given;
  const strategy = Object.isExtensible(given) ? given : (Object.create(given) as LockStrategy);
  intercept(strategy, 'acquire', async (acquire, request) => {
    const named = withBothNames(request as LockRequest);
    return completeLease(await acquire(named), named.key);
  });
  return adaptInspect(strategy);
}

/** A `drain` with parameters is a helper of the strategy that happens to have this name. */
export function isDrainedAtShutDown(strategy: LockStrategy): boolean {
  return strategy.rejectWaiters === undefined && strategy.drain?.length === 0;
}

/** Lets a strategy of the library take `shutdownTimeout`, and serve callers of the first release. */
export function adaptBuiltIn(
  where: string,
  { shutdownTimeout }: DeprecatedStrategyOptions,
  build: LockStrategyFactory,
): LockStrategyFactory {
  const timeout = shutdownTimeout === Infinity ? LONGEST_TIMER : shutdownTimeout;
  if (timeout !== undefined) checkDuration(where, 'shutdownTimeout', timeout);
  const factory: LockStrategyFactory = (nest) => {
    if (timeout !== undefined) shutdownTimeouts.set(nest, timeout);
    return serveOldCallers(build(nest), nest.strategy, timeout ?? DEFAULT_SHUTDOWN_TIMEOUT);
  };
  if (timeout !== undefined) shutdownTimeouts.set(factory, timeout);
  return factory;
}

/** Requests without `name` go straight through, because every locked call comes here. */
function serveOldCallers(strategy: LockStrategy, name: string, shutdownTimeout: number): LockStrategy {
  const acquire = strategy.acquire.bind(strategy);
  const held = new Set<StrategyLease>();
  let isDrained = false;
  const acquireNamed = async (request: LockRequest): Promise<StrategyLease> => {
    if (isDrained) throw shutdownError(request.key, name);
    const lease = completeLease(await acquire(request), request.key);
    const release = lease.release.bind(lease);
    held.add(lease);
    lease.release = () => release().finally(() => held.delete(lease));
    return lease;
  };
  strategy.acquire = (request: LockRequest) =>
    request.name === undefined && !isDrained ? acquire(request) : acquireNamed(withBothNames(request));
  strategy.drain = async () => {
    isDrained = true;
    strategy.rejectWaiters?.();
    const endsAt = performance.now() + shutdownTimeout;
    while ([...held].some(({ signal }) => !signal.aborted) && performance.now() < endsAt)
      await sleep(POLL_INTERVAL_MS);
  };
  return adaptInspect(strategy);
}

const POLL_INTERVAL_MS = 20;

function adaptInspect(strategy: LockStrategy): LockStrategy {
  intercept(strategy, 'inspect', async (inspect, key) => completeInspection(key, await inspect(key)));
  adapted.add(strategy);
  return strategy;
}

/** The key that a request had when it got both names. A copy of the request has it, too. */
const GIVEN_KEY = Symbol.for('nestjs-distributed-lock:given-key');

type MarkedRequest = LockRequest & { readonly [GIVEN_KEY]?: string };

/** A strategy around another one may have changed one of the names, to add a prefix. That one counts. */
function withBothNames(request: MarkedRequest): MarkedRequest {
  const name = request.name as string | undefined;
  const key = name !== undefined && request.key === request[GIVEN_KEY] ? name : (request.key ?? name);
  return { ...request, key, name: key, [GIVEN_KEY]: key };
}

function completeLease(lease: OwnLease, key: string): StrategyLease {
  const name = (lease.name ?? lease.key ?? key) as string;
  // In a lease of the first release, `key` may be a private member, such as its key in Redis.
  const isRight = lease.key === key || lease.key === name;
  if (!isRight && ('key' in lease || !Object.isExtensible(lease)))
    return new NamedLease(lease as StrategyLease, name);
  for (const member of ['key', 'name'])
    if (!(member in lease)) Reflect.defineProperty(lease, member, { value: name, configurable: true });
  return lease as StrategyLease;
}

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

/** With a proxy, so that a method that is a mock stays one. */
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
