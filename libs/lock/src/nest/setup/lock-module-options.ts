/** Declares the options of `LockModule`, and validates them, so that a mistake fails the startup with a message that names the fix. */
import { ConfigurableModuleBuilder, type Provider } from '@nestjs/common';
import type { ModulesContainer } from '@nestjs/core';
import { readHttpOptions, type LockHttpOptions } from '../http/lock-error-responses.js';
import { metadataOf } from '../../contracts/internal/factory-metadata.js';
import { unbound } from '../../utils/provider-proxies.js';
import type { LockIntegrations } from '../../contracts/integrations.js';
import {
  checkKnownOptions,
  type OptionNames,
  type Usage,
} from '../../contracts/options/unknown-option-check.js';
import {
  readLockDefaults,
  readOptionalDuration,
  transactionOf,
  type ApplicationDefaults,
  type LockDefaults,
} from '../../contracts/options/lock-options.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import type { LockInstrumentation } from '../../contracts/lock-events.js';
import { DEFAULT_STRATEGY } from '../../core/execution/lock-strategy.provider.js';
import type { LockStrategyFactory } from '../../contracts/lock-strategy.js';
import { ADD_TRANSACTIONS, type LockTransactionsFactory } from '../../contracts/lock-transactions.js';
import {
  parseSettings,
  isUnset,
  parseSetting,
  withGettersOf,
  type Settings,
} from '../../contracts/options/text-settings.js';
import { missingUnitWarnings, strayQuoteWarnings } from '../../contracts/options/option-warnings.js';
import { createDataSourceMatcher } from './data-source-names.js';

/**
 * The options of `LockModule.forRoot`.
 *
 * @publicApi
 */
export interface LockModuleOptions {
  /**
   * The default strategy, such as `redisLock()`, which decides where the locks are kept. It is required, unless `strategies` has one named
   * `default`.
   */
  readonly strategy?: LockStrategyFactory;
  /**
   * Further strategies, by name. A method selects one with its `strategy` option. Or a strategy lists the first segments of its keys in its
   * `resources` option, such as `stock` for `stock:<id>`.
   */
  readonly strategies?: Readonly<Record<string, LockStrategyFactory>>;
  /**
   * Provides the database transactions for methods with `transaction: true`. Pass `typeormTransactions()`, or its counterpart for another
   * ORM.
   */
  readonly transactions?: LockTransactionsFactory;
  /** Leaves other packages unpatched, as in `{ typeorm: false, cls: false }`. */
  readonly integrations?: LockIntegrations;
  /** Traces and measures every lock: `openTelemetry()`. */
  readonly instrumentation?: LockInstrumentation;
  /** The default options of every lock. A method's own options override them. */
  readonly defaults?: LockDefaults;
  /** The HTTP responses that clients get for lock errors, such as the status for a busy lock. */
  readonly http?: LockHttpOptions;
  /**
   * How long a shutdown waits for the calls that still hold a lock, and then for the work of `afterCommit()`, in milliseconds.
   *
   * @defaultValue 10000
   */
  readonly shutdownTimeout?: number;
}

/**
 * Like {@link LockModuleOptions}, but numbers and booleans may also be strings, such as `'30s'` or `'false'` from an environment variable.
 *
 * @publicApi
 */
export interface LockModuleSettings extends Settings<
  Omit<LockModuleOptions, 'defaults' | 'http' | 'integrations'>
> {
  /** Leaves other packages unpatched, as in `{ typeorm: false, cls: false }`. */
  readonly integrations?: Settings<LockIntegrations>;
  /** The default options of every lock. A method's own options override them. */
  readonly defaults?: Settings<LockDefaults>;
  /** The HTTP responses that clients get for lock errors, such as the status for a busy lock. */
  readonly http?: Settings<LockHttpOptions>;
}

/**
 * Makes the options for `LockModule.forRootAsync({ useClass })` or `useExisting`.
 *
 * @publicApi
 */
export interface LockModuleOptionsFactory {
  createLockOptions(): LockModuleSettings | Promise<LockModuleSettings>;
}

/** The options of `forRoot` and `forRootAsync` that configure the Nest module itself, and not the locks. */
export interface LockModuleExtras {
  /**
   * Whether every module of the application can use locks without importing `LockModule`.
   *
   * @defaultValue true
   */
  isGlobal?: boolean;
  /**
   * Providers that become part of `LockModule`, such as `{ provide: LockStrategyProvider, useClass: ByTenant }`. They can inject
   * the singletons that the `imports` of `forRootAsync` export.
   */
  extraProviders?: Provider[];
}

export const { ConfigurableModuleClass, MODULE_OPTIONS_TOKEN, OPTIONS_TYPE, ASYNC_OPTIONS_TYPE } =
  new ConfigurableModuleBuilder<LockModuleSettings>({
    // Nest prints this text when an application imports the bare module.
    optionsInjectionToken:
      'the options of LockModule (import LockModule.forRoot({ strategy }) instead of LockModule)',
  })
    .setClassMethodName('forRoot')
    .setFactoryMethodName('createLockOptions')
    .setExtras<Settings<Pick<LockModuleExtras, 'isGlobal'>> & Omit<LockModuleExtras, 'isGlobal'>>(
      { isGlobal: true, extraProviders: [] },
      (definition, { isGlobal, extraProviders = [] }) => ({
        ...definition,
        global: readIsGlobal(isGlobal),
        providers: [...(definition.providers ?? []), ...extraProviders],
      }),
    )
    .build();

function readIsGlobal(given: unknown): boolean {
  if (isUnset(given)) return true;
  const isGlobal = parseSetting(given, 'boolean');
  if (typeof isGlobal !== 'string') return Boolean(isGlobal);
  throw new LockConfigurationError(`LockModule: isGlobal must be true or false, got '${isGlobal}'.`);
}

const OPTIONS: OptionNames<LockModuleOptions> = {
  strategy: true,
  strategies: true,
  transactions: true,
  integrations: true,
  defaults: true,
  instrumentation: true,
  http: true,
  shutdownTimeout: true,
};

/**
 * Validates the options, and returns them with text values parsed, such as `'5s'` or `'true'`.
 *
 * @param modules - the application's modules, which tell the names of its data sources
 * @throws {LockConfigurationError} an option is unknown or has a value that can't work.
 */
export function checkModuleOptions(
  options: LockModuleSettings,
  modules?: ModulesContainer,
  where = 'LockModule.forRoot',
): LockModuleOptions {
  if (typeof options !== 'object' || options === null) {
    throw new LockConfigurationError(
      `${where}: the options must be an object, got ${options === null ? 'null' : typeof options}. ` +
        'Write { strategy: redisLock({ … }) }, or return that from the factory of forRootAsync.',
    );
  }
  checkKnownOptions(
    where,
    options,
    OPTIONS,
    'waitTime, ttl and their like belong in defaults',
    usageOf(where),
  );
  const strategy = unbound(options, 'strategy');
  checkFactory(strategy, `${where}: strategy`);
  checkFactory(options.transactions, `${where}: transactions`);
  const { strategies = {} } = options;
  for (const [name, factory] of Object.entries(strategies)) {
    checkFactory(factory, `${where}: strategies.${name}`);
    if (factory === undefined) throw notAFactoryError(factory, `${where}: strategies.${name}`);
  }
  checkDefaultStrategy(options, where);
  const shutdownTimeout = readOptionalDuration(where, 'shutdownTimeout', options.shutdownTimeout);
  const http = ifGiven(options.http, (given) => readHttpOptions(given, `${where}({ http })`));
  const integrations = ifGiven(options.integrations, (given) =>
    readIntegrations(given, `${where}({ integrations })`),
  );
  const defaults = ifGiven(options.defaults, (given) => readLockDefaults(given, `${where}({ defaults })`));
  const hasTransactions =
    options.transactions !== undefined ||
    [strategy, ...Object.values(strategies)].some((each) => each && metadataOf(each).transactions);
  if (transactionOf(defaults?.transaction) && !hasTransactions) {
    throw new LockConfigurationError(
      `${where}({ defaults }): transaction needs something that begins transactions. ${ADD_TRANSACTIONS}`,
    );
  }
  // The options may be an instance of a class with getters, which a spread would miss. So each option is read by name.
  const { transactions, instrumentation } = options;
  if (typeof instrumentation === 'function' && !('wait' in instrumentation)) {
    throw new LockConfigurationError(
      `${where}: instrumentation must be what openTelemetry() returns, but got a function. Call it.`,
    );
  }
  return {
    strategy,
    strategies,
    transactions,
    integrations,
    // A user may write `instrumentation: isEnabled && openTelemetry()`, which can be false.
    instrumentation: instrumentation || undefined,
    defaults: transactions && modules ? withDataSources(defaults, modules) : defaults,
    http,
    shutdownTimeout,
  };
}

/**
 * Returns warnings about options that are valid but probably mistaken. Pass the options as the user wrote them, after they have been
 * validated.
 */
export function moduleOptionWarnings(written: LockModuleSettings, where: string): readonly string[] {
  const factories = [unbound(written, 'strategy') ?? [], Object.values(written.strategies ?? {})].flat();
  const resources = factories.flatMap((factory) => metadataOf(factory).resources ?? []);
  const retryAfter = Number(parseSetting(written.http?.retryAfter, 'number'));
  const inSeconds = `${where}({ http }) has retryAfter: ${retryAfter}, which means ${retryAfter} seconds. Write the unit that you mean, such as '5s'.`;
  return [
    ...(retryAfter >= 1_000 ? [inSeconds] : []),
    // Warn if `shutdownTimeout` seems to lack its unit. Only this option is passed on, because `written` may be an instance of a class
    // whose other getters must not run.
    ...missingUnitWarnings(where, { shutdownTimeout: written.shutdownTimeout }),
    ...missingUnitWarnings(`${where}({ defaults })`, written.defaults),
    ...strayQuoteWarnings(`A strategy of ${where}`, { resources }),
  ];
}

/**
 * Checks that no option of `LockModule.forRoot` gets lost when Nest copies the options object.
 *
 * @throws {LockConfigurationError} an option is a getter or method of a class, which the copy would lack.
 */
export function checkCopiedOptions(given: object | null): void {
  const copied = Object.keys(given ?? {});
  const names = Object.keys(OPTIONS).filter((name) => name in (given ?? {}) && !copied.includes(name));
  if (names.length === 0) return;
  throw new LockConfigurationError(
    `LockModule.forRoot can't read ${names.join(', ')} of its options, because Nest copies no getter or method of a class. ` +
      'Pass a plain object, or write LockModule.forRootAsync({ useFactory: () => options }).',
  );
}

export function usageOf(where: string): Usage {
  return {
    call: `Write ${where}({ strategy })`,
    connection: `The address of the store goes into its strategy: ${where}({ strategy: redisLock({ url }) })`,
  };
}

function withDataSources(defaults: LockDefaults = {}, modules: ModulesContainer): ApplicationDefaults {
  return withGettersOf(defaults, { ...defaults, isDataSource: createDataSourceMatcher(modules) });
}

function readIntegrations(given: Settings<LockIntegrations>, where: string): LockIntegrations {
  if (Array.isArray(given))
    throw new LockConfigurationError(`${where}: write an object such as { typeorm: false }, not an array.`);
  checkKnownOptions(
    where,
    given,
    {
      typeorm: true,
      cls: true,
      mikroOrm: true,
      sequelize: true,
      clients: true,
      bullmq: true,
      requests: true,
    },
    '',
  );
  const integrations = parseSettings<LockIntegrations>(given, {
    typeorm: 'boolean',
    cls: 'boolean',
    mikroOrm: 'boolean',
    sequelize: 'boolean',
    clients: 'boolean',
    bullmq: 'boolean',
    requests: 'boolean',
  });
  for (const [name, value] of Object.entries<unknown>({ ...integrations })) {
    if (value === undefined || typeof value === 'boolean') continue;
    const got = typeof value === 'string' ? `'${value}'` : value === null ? 'null' : `a ${typeof value}`;
    throw new LockConfigurationError(`${where}: ${name} must be true or false, got ${got}.`);
  }
  return integrations;
}

function ifGiven<Given, Read>(given: Given | undefined, read: (given: Given) => Read): Read | undefined {
  return given === undefined ? undefined : read(given);
}

const ASYNC_OPTIONS: OptionNames<typeof ASYNC_OPTIONS_TYPE> = {
  imports: true,
  inject: true,
  useFactory: true,
  useClass: true,
  useExisting: true,
  provideInjectionTokensFrom: true,
  isGlobal: true,
  extraProviders: true,
};

/**
 * Validates the argument of `LockModule.forRootAsync`.
 *
 * @throws {LockConfigurationError} there is no `useFactory`, `useClass` or `useExisting`, or an option would be ignored.
 */
export function checkAsyncOptions(options: typeof ASYNC_OPTIONS_TYPE): void {
  if (!(options?.useFactory ?? options?.useClass ?? options?.useExisting)) {
    throw new LockConfigurationError(
      'LockModule.forRootAsync needs useFactory, useClass or useExisting. Write { useFactory: () => ({ strategy }) }, or use forRoot.',
    );
  }
  // Throw for unknown options, such as a `strategy` beside `useFactory`, because Nest would silently drop them.
  const ignored = Object.keys(options).filter((name) => !Object.hasOwn(ASYNC_OPTIONS, name));
  if (ignored.length === 0) return;
  throw new LockConfigurationError(
    `LockModule.forRootAsync has no option ${ignored.join(', ')}. Return options such as strategy and defaults from ` +
      'its factory: LockModule.forRootAsync({ useFactory: () => ({ strategy: … }) }). Its own options are ' +
      `${Object.keys(ASYNC_OPTIONS).join(', ')}.`,
  );
}

/** All strategies by name, the default one included. The options must have been checked. */
export function strategyFactories(options: LockModuleOptions): Readonly<Record<string, LockStrategyFactory>> {
  const { strategies = {} } = options;
  const strategy = unbound(options, 'strategy');
  return strategy === undefined ? strategies : { [DEFAULT_STRATEGY]: strategy, ...strategies };
}

function checkDefaultStrategy({ strategy, strategies = {} }: LockModuleSettings, where: string): void {
  const named = Object.hasOwn(strategies, DEFAULT_STRATEGY);
  if (named && strategy !== undefined) {
    throw new LockConfigurationError(
      `${where}: strategy and strategies.${DEFAULT_STRATEGY} are the same place. Give one of them.`,
    );
  }
  if (named || strategy !== undefined) return;
  const others = Object.keys(strategies).join(', ');
  throw new LockConfigurationError(
    `${where}: ${others ? `strategies has ${others}, but no strategy is the default` : 'strategy is missing or undefined'}. ` +
      'Write strategy: redisLock({ url }), sqlLock({ url }) or typeormLock(). For a single process, write strategy: memoryLock().',
  );
}

function checkFactory(factory: unknown, name: string): void {
  if (factory !== undefined && (typeof factory !== 'function' || isClass(factory)))
    throw notAFactoryError(factory, name);
}

function isClass(factory: object): boolean {
  return Object.getOwnPropertyDescriptor(factory, 'prototype')?.writable === false;
}

function notAFactoryError(got: unknown, name: string): LockConfigurationError {
  const what =
    typeof got === 'function'
      ? `the class ${got.name}`
      : typeof got === 'object' && got !== null
        ? 'an object'
        : typeof got === 'string'
          ? 'a string'
          : String(got);
  return new LockConfigurationError(
    `${name} must be what memoryLock(), redisLock({ … }) and their like return, a function, but got ${what}. ` +
      'A strategy of your own is given as () => new MyStrategy(). memoryLock() holds in one process only.',
  );
}
