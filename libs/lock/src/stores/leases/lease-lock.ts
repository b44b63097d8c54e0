/** `leaseLock()`, the public factory that makes a strategy of a user's `LeaseStore`, and the options that it shares with `sqlLock()`. */
import { withStrategyName, withMetadata } from '../../contracts/internal/factory-metadata.js';
import { checkKnownOptions, type OptionNames } from '../../contracts/options/unknown-option-check.js';
import { checkDuration } from '../../contracts/options/lock-options.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import type { LockStrategyFactory, StrategyContext } from '../../contracts/lock-strategy.js';
import { parseSettings, type Settings } from '../../contracts/options/text-settings.js';
import { missingUnitWarnings, logOptionWarnings } from '../../contracts/options/option-warnings.js';
import type { LeaseStore } from './lease-store.js';
import { type LeaseSettings, LeaseStrategy } from './lease-strategy.js';

/** The options that `leaseLock()` and `sqlLock()` share, mainly on how calls wait for a lock. All durations are milliseconds. */
export interface LeaseLockOptions {
  /**
   * The average pause between a waiter's tries to take the lock. A shorter pause passes a released lock on sooner. A longer one puts less
   * load on the store. If several calls of one process wait for the same key, only one of them polls the store.
   *
   * @defaultValue 50
   */
  readonly retryDelay?: number;
  /**
   * How long the store may take to respond. While it is silent, a call can exceed its `waitTime` by this time.
   *
   * @defaultValue 5000
   */
  readonly timeout?: number;
  /**
   * In an application with several strategies, this says which keys this strategy locks. Each name is the part of a key before the first
   * colon: `['stock']` covers `stock:42`.
   *
   * @defaultValue none
   */
  readonly resources?: readonly string[];
}

export const LEASE_OPTIONS: OptionNames<LeaseLockOptions> = {
  retryDelay: true,
  timeout: true,
  resources: true,
};

/**
 * Creates a lock strategy from your own store, such as DynamoDB. The strategy does the waiting, renews held locks, and enforces
 * `holdAtLeast`. If the store's reply to `take` is lost, the strategy releases the lock as a precaution.
 *
 * @param createStore - called once per application
 *
 * @example
 * ```ts
 * LockModule.forRoot({ strategy: leaseLock((nest) => new DynamoStore(nest.get(DynamoDBClient))) });
 * ```
 *
 * @throws {LockConfigurationError} an option is unknown or has a wrong value.
 * @publicApi
 */
export function leaseLock(
  createStore: (nest: StrategyContext) => LeaseStore,
  options: Settings<LeaseLockOptions> = {},
): LockStrategyFactory {
  checkKnownOptions('leaseLock', options, LEASE_OPTIONS);
  const settings = leaseSettingsOf('leaseLock', options);
  if (typeof createStore !== 'function') throw noStore();
  return withMetadata({ resources: settings.resources }, (nest) => {
    logOptionWarnings(missingUnitWarnings('leaseLock', options));
    const store: Partial<LeaseStore> | undefined = createStore(nest);
    const missing = (['take', 'renew', 'release'] as const).find(
      (name) => typeof store?.[name] !== 'function',
    );
    if (missing !== undefined) throw noStore(`, but its store has no ${missing}()`);
    return withStrategyName('leaseLock()', new LeaseStrategy(nest.strategy, store as LeaseStore, settings));
  });
}

/**
 * Checks the options that `leaseLock()` and `sqlLock()` share, and fills in their defaults.
 *
 * @throws {LockConfigurationError} an option has a wrong value.
 */
export function leaseSettingsOf(where: string, given: Settings<LeaseLockOptions>): Required<LeaseSettings> {
  const options = parseSettings<LeaseLockOptions>(given, {
    retryDelay: 'duration',
    timeout: 'duration',
    resources: 'list',
  });
  const { retryDelay = 50, timeout = 5_000, resources = [] } = options;
  checkDuration(where, 'retryDelay', retryDelay, { least: 1, most: 60_000 });
  checkDuration(where, 'timeout', timeout, { least: 100, most: 600_000 });
  const list: unknown = resources;
  if (!Array.isArray(list) || list.some((resource) => typeof resource !== 'string')) {
    throw new LockConfigurationError(
      `${where}: resources must be a list of first segments of keys, like ['job'].`,
    );
  }
  return { resources, timeout, minPause: 0.5 * retryDelay, maxPause: 1.5 * retryDelay };
}

function noStore(detail = ''): LockConfigurationError {
  return new LockConfigurationError(
    `leaseLock needs a function that returns a LeaseStore, like leaseLock(() => new MyStore())${detail}.`,
  );
}
