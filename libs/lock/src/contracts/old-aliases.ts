/*
 * Aliases under the names of release 098ebc2, such as `name` for `key`. Nothing shows beforehand whether a program reads them, so
 * they are added to what leaves the library. The library itself reads only today's names.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { shutdownError } from './lock-error.js';
import {
  DEFAULT_SHUTDOWN_TIMEOUT,
  type LockInspection,
  type LockRequest,
  type LockState,
  type LockStrategy,
  type LockStrategyFactory,
  type StrategyContext,
  type StrategyLease,
} from './lock-strategy.js';
import type { TransactionRequest } from './lock-transactions.js';
import type { DeprecatedInspection } from './old-members.js';
import { sharedByCopies } from './shared-by-copies.js';

/** The strategies that have the aliases already. */
export const aliasedStrategies = sharedByCopies('adapted strategies', () => new WeakSet<LockStrategy>());

/** The old option `shutdownTimeout`, by the factory that was given it, and by the strategies of that factory. */
export const oldShutdownTimeouts = sharedByCopies(
  'shutdown timeouts',
  () => new WeakMap<LockStrategyFactory | LockStrategy, number>(),
);

/** The `shutdownTimeout` of each application, so that a factory with the old option can warn if its own is not used. */
export const usedShutdownTimeouts = sharedByCopies(
  'used shutdown timeouts',
  () => new WeakMap<StrategyContext, number>(),
);

/** The key that a request had when it got its `name`. A copy of the request keeps it. */
const GIVEN_KEY = Symbol.for('nestjs-distributed-lock:given-key');

type MarkedRequest = LockRequest & { readonly [GIVEN_KEY]?: string };

/** Makes `key` and `name` of a request equal. If a strategy around another one has changed one of them, that one counts. */
export function withRequestName(request: MarkedRequest): MarkedRequest {
  const name = request.name as string | undefined;
  const key = name !== undefined && request.key === request[GIVEN_KEY] ? name : (request.key ?? name);
  return { ...request, key, name: key, [GIVEN_KEY]: key };
}

/** Gives each fence its `name`. It is not enumerable, so that a copy with another key has no stale name. */
export function withFenceNames(request: TransactionRequest): TransactionRequest {
  if (request.fences.length === 0) return request;
  const fences = request.fences.map((fence) =>
    Object.defineProperty({ ...fence }, 'name', { value: fence.key }),
  );
  return { ...request, fences };
}

/** Adds the fields of release 098ebc2, which knew one holder. They are enumerable, because they are part of its JSON. */
export function withOldFields(inspection: LockInspection): LockState {
  const { key, holders } = inspection;
  return { ...inspection, key, holders, ...oldFieldsOf(inspection) };
}

/** Adds the same fields in place. They are not enumerable, so that a copy with other holders has no stale ones. */
export function addHiddenOldFields(inspection: LockState): LockState {
  for (const [field, value] of Object.entries(oldFieldsOf(inspection))) addAlias(inspection, field, value);
  return inspection;
}

function oldFieldsOf({ key, holders }: LockInspection): DeprecatedInspection {
  const { name: holder, since, heldFor, remaining, token } = holders.at(0) ?? {};
  return withoutUndefined({ name: key, holder, since, heldFor, remaining, token });
}

export function withoutUndefined<Fields extends object>(fields: Fields): Partial<Fields> {
  return Object.fromEntries(
    Object.entries(fields).filter(([, value]) => value !== undefined),
  ) as Partial<Fields>;
}

/** Adds a member that is not enumerable, unless the object has it or takes no more members. */
export function addAlias(object: object, member: string, value: unknown): void {
  if (!(member in object)) Reflect.defineProperty(object, member, { value, configurable: true });
}

const DRAIN_POLL_MS = 20;

/**
 * Lets a user's strategy of release 098ebc2 wrap one of the library: it calls `acquire` with a `name`, reads the old fields of
 * `inspect`, and calls `drain`. The library's own requests have no `name`, and go straight through.
 */
export function addOldMembers(strategy: LockStrategy, { strategy: name }: StrategyContext): LockStrategy {
  const acquire = strategy.acquire.bind(strategy);
  const inspect = strategy.inspect?.bind(strategy);
  /** The leases of requests with a `name`, which `drain` waits for. */
  const held = new Set<StrategyLease>();
  let isDrained = false;
  const acquireByName = async (request: LockRequest): Promise<StrategyLease> => {
    if (isDrained) throw shutdownError(request.key, name);
    const lease = await acquire(request);
    const release = lease.release.bind(lease);
    addAlias(lease, 'name', lease.key);
    held.add(lease);
    lease.release = () => release().finally(() => held.delete(lease));
    return lease;
  };
  strategy.acquire = (request: LockRequest) =>
    request.name === undefined && !isDrained ? acquire(request) : acquireByName(withRequestName(request));
  strategy.drain = async () => {
    isDrained = true;
    strategy.rejectWaiters?.();
    const endsAt = performance.now() + (oldShutdownTimeouts.get(strategy) ?? DEFAULT_SHUTDOWN_TIMEOUT);
    while ([...held].some(({ signal }) => !signal.aborted) && performance.now() < endsAt)
      await sleep(DRAIN_POLL_MS);
  };
  if (inspect !== undefined)
    strategy.inspect = async (key) => addHiddenOldFields((await inspect(key)) as LockState);
  aliasedStrategies.add(strategy);
  return strategy;
}
