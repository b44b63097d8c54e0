/** At startup, finds all locked methods, connects their objects to the application, and checks that the methods' options can work. */
import type { ModulesContainer } from '@nestjs/core';
import { checkLowerLocks } from '../../core/decorators/stacked-decorator-check.js';
import { alwaysTransaction, isNeedlessOptOut } from '../../core/call/transaction-port.js';
import { limitsMissing } from '../../core/execution/lock-acquirer.js';
import { checkCombinations, resolveLockOptions } from '../../contracts/options/lock-options.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { resourceOf } from '../../contracts/keys/lock-key.js';
import type { LockStrategyProvider } from '../../core/execution/lock-strategy.provider.js';
import { ADD_TRANSACTIONS } from '../../contracts/lock-transactions.js';
import { missingUnitWarnings } from '../../contracts/options/option-warnings.js';
import { eventSourceOf } from '../../core/features/events/event-handlers.js';
import { setHost, type LockHost } from '../../core/decorators/lock-host.js';
import {
  lockedMethodsOf,
  type LockedPlace,
  type LockedMethod,
} from '../../core/decorators/locked-method-registry.js';
import { isLockInterceptor } from '../http/distributed-lock.interceptor.js';
import { checkLockedRoutes } from '../http/locked-route-checks.js';
import type { LockModuleOptions } from './lock-module-options.js';
import { watchFactoryResult } from './transaction-patches.js';
import { StrategyTransactions } from './strategy-transaction-check.js';
import { checkNormalizeAgrees } from './normalize-option-check.js';
import { checkTsRestHandlers } from './ts-rest-check.js';
import {
  callsParent,
  classOf,
  factoriesOf,
  hasLockedMethods,
  classChainOf,
  locksInOrder,
  methodsOf,
  providedObjectsOf,
  wrappersOf,
  type LockableClass,
  type Wrapper,
} from './provider-discovery.js';

/** The parts of an application that its locked methods need. */
export interface LockedApplication {
  readonly modules: ModulesContainer;
  readonly host: LockHost;
  readonly strategies: LockStrategyProvider;
  readonly options: LockModuleOptions;
  readonly globalInterceptors: readonly object[];
}

/** What the startup has found out about the application's locked methods. */
export interface LockedMethodsReport {
  readonly methods: readonly LockedMethod[];
  /** The application's locks, grouped by the method or route that takes them. */
  readonly places: readonly LockedPlace[];
  /** Whether one of the methods handles events. */
  readonly hasEvents: boolean;
  readonly warnings: readonly string[];
  /** The data sources in which locked methods have transactions. Undefined stands for the default data source. */
  readonly dataSources: ReadonlySet<string | undefined>;
  /**
   * Those of `dataSources` that need the library's lock table. Each transaction there writes its lock's fencing token, a number that grows
   * with each holder, into that table. The database can then reject a call that has lost its lock to a newer holder.
   */
  readonly fencedDataSources: ReadonlySet<string | undefined>;
}

/** A `ttl` below this gets a warning, because a pause of the garbage collector or a slow network can outlast such a short lease. */
const MIN_ADVISED_TTL_MS = 1_000;

/**
 * Prepares the locked methods of all providers and controllers at startup, and checks their options.
 *
 * Each object with locked methods needs the application's `LockHost`, which runs those methods. Nest injects it only into objects that Nest
 * constructs, so this function assigns it to the others, such as a `useValue` object.
 *
 * @throws {LockConfigurationError} a method needs a strategy or transactions that are not configured, or two strategies lock the same keys.
 */
export function prepareLockedMethods(application: LockedApplication): LockedMethodsReport {
  const classes = new Set<object>();
  const inUse = new Set<LockedMethod>();
  const eventHandlers = new Set<LockedMethod>();
  const places: LockedPlace[] = [];
  for (const instanceOrClass of providedObjectsOf(application.modules)) {
    const owner = typeof instanceOrClass === 'function' ? instanceOrClass : classOf(instanceOrClass);
    if (!hasLockedMethods(owner)) continue;
    if (typeof instanceOrClass === 'object') assignHost(instanceOrClass, application.host);
    for (const ancestor of classChainOf(owner)) classes.add(ancestor);
    for (const method of methodsOf(owner)) {
      inUse.add(method);
      // Leave out the lock of a `DistributedLockInterceptor` here. `checkLockedRoutes` lists that lock with each route that uses the
      // interceptor.
      if (!isLockInterceptor(owner as object))
        places.push([method.label, locksInOrder(owner, method.propertyKey)]);
      if (eventSourceOf((owner as LockableClass).prototype ?? {}, method.propertyKey) !== undefined)
        eventHandlers.add(method);
    }
  }
  for (const provider of factoriesOf(application.modules)) wrapFactory(provider, application);

  const methods = [...inUse];
  for (const method of methods) {
    checkOptions(application, method);
    checkLimits(application, method);
  }
  checkResources(application, methods);
  checkBatchScopes(application.modules);
  for (const each of classes) {
    checkLowerLocks(each, eventHandlers, application.options.defaults);
    checkTsRestHandlers(each);
  }
  const routes = {
    globals: application.globalInterceptors,
    hasTransaction: (lock: LockedMethod) => hasTransaction(application, lock),
    locksInOrder,
  };
  const ofRoutes = [...wrappersOf(application.modules)].flatMap(({ metatype }) =>
    checkLockedRoutes(metatype, routes),
  );
  const inRoutes = new Set(ofRoutes.flatMap(([, locks]) => locks));
  const others = places.filter(([, [lock]]) => !inRoutes.has(lock));
  const all = [...others, ...ofRoutes];
  checkNormalizeAgrees(all, application.strategies, application.options.defaults);
  return {
    methods,
    places: all,
    hasEvents: eventHandlers.size > 0,
    warnings: [
      ...[...classes].flatMap(unlockedOverrideWarnings),
      ...shortTtlWarnings(application, methods),
      ...methods.flatMap(({ label, settings }) => missingUnitWarnings(label, settings)),
    ],
    dataSources: dataSourcesOf(application, methods),
    fencedDataSources: dataSourcesOf(
      application,
      methods.filter((method) => isFenced(application, method)),
    ),
  };
}

/**
 * Wraps a provider's factory, so that each object that it creates gets the application's `LockHost`, which runs locked methods. This is
 * needed because Nest injects nothing into the result of a factory. The wrapper replaces `metatype`, where Nest keeps the factory.
 */
function wrapFactory(provider: Wrapper, { host, options }: LockedApplication): void {
  const factory = provider.metatype as (...dependencies: unknown[]) => unknown;
  provider.metatype = async (...dependencies: unknown[]) => {
    const made: unknown = await factory(...dependencies);
    if (typeof made === 'object' && made !== null && hasLockedMethods(classOf(made))) assignHost(made, host);
    watchFactoryResult(made, options.integrations);
    return made;
  };
}

/**
 * Gives an object the application's `LockHost`. An existing host is replaced, because a `useValue` object may come from a closed
 * application.
 */
function assignHost(instance: object, host: LockHost): void {
  if (Object.isExtensible(instance)) setHost(instance, host);
}

function checkOptions({ strategies, options }: LockedApplication, method: LockedMethod): void {
  const { strategy } = method.options;

  const together = resolveLockOptions(method.options, options.defaults);
  const { transaction } = together;
  checkCombinations(together, `${method.label}, together with the defaults of LockModule`);
  if (strategy !== undefined && !strategies.names.includes(strategy)) {
    throw new LockConfigurationError(
      `${method.label} asks for the strategy "${strategy}", and LockModule has ${strategies.names.map((name) => `"${name}"`).join(', ')}. ` +
        `Use one of them, or add it: LockModule.forRoot({ strategies: { ${strategy}: … } }).`,
      { strategy },
    );
  }
  const strategyTransactions = new StrategyTransactions(options, strategies);
  if (
    isNeedlessOptOut(method.options, options.defaults) &&
    strategyTransactions.ignoresFalse(method.resources, strategy)
  )
    throw alwaysTransaction(method.label);
  if (
    transaction !== false &&
    options.transactions === undefined &&
    !strategyTransactions.mayCover(method.resources, together)
  ) {
    const remedy =
      method.options.transaction === undefined
        ? ' The option comes from the defaults. If this method needs no transaction, give it transaction: false.'
        : '';
    throw new LockConfigurationError(
      `${method.label} has transaction: ${typeof transaction === 'string' ? `'${transaction}'` : 'true'}, but LockModule has no transactions option. ` +
        ADD_TRANSACTIONS +
        remedy,
    );
  }
}

/**
 * Throws at startup if a method has the option `limit`, which lets several calls hold its lock at once, and its strategy doesn't support
 * that. A strategy that depends on a call's arguments is unknown at startup, so the check is repeated for each call.
 */
function checkLimits({ strategies, options }: LockedApplication, method: LockedMethod): void {
  if (resolveLockOptions(method.options, options.defaults).limit === undefined) return;
  for (const name of knownStrategiesOf(strategies, method))
    if (strategies.get(name).traits.limits !== true) throw limitsMissing(method.label, name);
}

/** The names of a method's strategies that are known at startup. A strategy that depends on a call's arguments is left out. */
function knownStrategiesOf(
  strategies: LockStrategyProvider,
  { options, resources }: LockedMethod,
): readonly string[] {
  const isKnown = options.strategy !== undefined || strategies.names.length === 1;
  return (resources.length === 0 && isKnown ? [''] : resources).flatMap(
    (resource) => strategies.nameForResource(resource, options.strategy) ?? [],
  );
}

/**
 * Throws if a method with `batch` is on a request-scoped provider, because `batch` combines only calls on the same object, and each request
 * would have its own object. A durable provider is fine, because the requests of one tenant share it.
 */
function checkBatchScopes(modules: ModulesContainer): void {
  for (const wrapper of wrappersOf(modules)) {
    if (wrapper.isDependencyTreeStatic() || wrapper.isDependencyTreeDurable()) continue;
    const method = methodsOf(wrapper.metatype).find(({ hasBatch }) => hasBatch);
    if (method === undefined) continue;
    throw new LockConfigurationError(
      `${method.label} has batch, but ${wrapper.metatype?.name} is made per request, by its own scope or that of a dependency. ` +
        'So no two requests could share a run. Move the method to a provider without request scope, and pass the tenant as an argument.',
    );
  }
}

/** Whether a method certainly runs in a transaction. False if that depends on a call's key, which decides the strategy. */
function hasTransaction({ strategies, options }: LockedApplication, method: LockedMethod): boolean {
  if (resolveLockOptions(method.options, options.defaults).transaction !== false) return true;
  return knownStrategiesOf(strategies, method).some(
    (name) => strategies.get(name).locksInTransaction === true,
  );
}

function isFenced({ strategies }: LockedApplication, method: LockedMethod): boolean {
  // If a method's key is a function, the startup can't know the key's first segment, which selects the strategy. Assume the default
  // strategy, which is the most likely.
  return (method.resources.length === 0 ? [''] : method.resources).some((resource) => {
    const name = strategies.nameForResource(resource, method.options.strategy, true);
    if (name === undefined) return false;
    const { scope, fencing } = strategies.get(name).traits;
    return scope === 'shared' && fencing;
  });
}

function dataSourcesOf(
  { options }: LockedApplication,
  methods: readonly LockedMethod[],
): ReadonlySet<string | undefined> {
  return new Set(
    methods.flatMap((method) => {
      const { transaction } = resolveLockOptions(method.options, options.defaults);
      if (transaction === false) return [];
      return [transaction === true ? undefined : transaction];
    }),
  );
}

function checkResources({ strategies }: LockedApplication, methods: readonly LockedMethod[]): void {
  const known = new Map<string, { readonly strategy: string; readonly method: LockedMethod }[]>();
  for (const method of methods) {
    const { label, options, resources } = method;
    for (const resource of resources) {
      const strategy = strategies.nameForResource(resource, options.strategy, true);
      if (strategy === undefined) continue;
      const others = known.get(resource) ?? [];
      const other = others.find(
        (each) =>
          // Finds another method that locks the same keys with a different strategy, which is an error. Compare the strategy objects and
          // not their names, because a test may replace several named strategies with one test double.
          strategies.get(each.strategy) !== strategies.get(strategy) &&
          ((each.method.options.strategy !== undefined && options.strategy !== undefined) ||
            [each.method, method].some((one) => overrulesProvider(strategies, one, resource))),
      );
      if (other !== undefined) {
        throw new LockConfigurationError(
          `"${resource}" is locked by two strategies, which do not exclude each other: "${other.strategy}" in ${other.method.label} ` +
            `and "${strategy}" in ${label}. Lock one resource by one strategy, or name what is locked differently.`,
        );
      }
      known.set(resource, [...others, { strategy, method }]);
    }
  }
}

/**
 * Whether a method's option `strategy` selects another strategy than its keys would get without that option. Each key is checked
 * separately, because a custom `LockStrategyProvider` may choose different strategies for similar keys, such as `stock:eu:<id>` and
 * `stock:us:<id>`.
 */
function overrulesProvider(
  strategies: LockStrategyProvider,
  method: LockedMethod,
  resource: string,
): boolean {
  const { strategy } = method.options;
  if (strategy === undefined) return false;
  const keys = method.template?.split(', ').filter((key) => resourceOf(key) === resource) ?? [];
  return (
    keys.length === 0 || keys.some((key) => strategies.nameForResource(key, undefined, true) !== strategy)
  );
}

/**
 * `event-consumer-patches.ts` replaces some event handlers with wrappers. This maps each wrapper to the original handler, so that the
 * startup can still check whether the handler overrides a locked method. The value is undefined if the class only inherits the handler.
 */
export const guardedMethods = new WeakMap<object, object | undefined>();

/** Warnings about locked methods that a class overrides without a lock. */
function unlockedOverrideWarnings(owner: object): readonly string[] {
  const [self, ...parents] = classChainOf(owner);
  const own = new Set(lockedMethodsOf(owner).map(({ propertyKey }) => propertyKey));
  const warnings = new Map<string | symbol, string>();
  for (const { propertyKey, label } of parents.flatMap((parent) => lockedMethodsOf(parent))) {
    if (own.has(propertyKey) || warnings.has(propertyKey)) continue;
    const found = Object.getOwnPropertyDescriptor(self?.prototype ?? {}, propertyKey)?.value as object;
    const override = guardedMethods.has(found) ? guardedMethods.get(found) : found;
    if (typeof override !== 'function' || callsParent(override, propertyKey)) continue;
    warnings.set(
      propertyKey,
      `${self?.name}.${String(propertyKey)} overrides ${label}, which is locked, and has no lock of its own: it runs without one. ` +
        'Decorate it as well, or call super from it.',
    );
  }
  return [...warnings.values()];
}

function shortTtlWarnings(
  { options }: LockedApplication,
  methods: readonly LockedMethod[],
): readonly string[] {
  const places = [
    { where: 'LockModule.forRoot({ defaults })', ttl: options.defaults?.ttl },
    ...methods.map(({ label, options: { ttl } }) => ({ where: label, ttl })),
  ];
  return places
    .filter(({ ttl = MIN_ADVISED_TTL_MS }) => ttl < MIN_ADVISED_TTL_MS)
    .map(
      ({ where, ttl }) =>
        `${where} has a ttl of ${ttl} ms: a short pause of the process or the network loses the lock. Take at least ${MIN_ADVISED_TTL_MS}; ` +
        'ttl does not limit the work, and others need not wait for its end after a release.',
    );
}
