import { checkKnownOptions, type OptionNames } from '../../contracts/known-options.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import type { LockStrategyFactory } from '../../contracts/lock-strategy.js';
import { fromText, type Settings } from '../../contracts/settings.js';
import type { DeprecatedStrategyOptions } from '../../contracts/old-members.js';
import { without } from '../../deprecated/options.js';
import { adaptBuiltIn } from '../../deprecated/strategies.js';
import { MemoryLockStrategy } from './memory-lock.strategy.js';

/** The options of {@link memoryLock}. */
export interface MemoryLockOptions extends DeprecatedStrategyOptions {
  /** First segments of the keys that this strategy locks, if the application has several strategies. */
  readonly resources?: readonly string[];
}

/**
 * A lock in the memory of one application, without a store. Calls get it in order of arrival. The right choice for exactly one
 * server: two servers, or two applications in one process, don't exclude each other.
 *
 * @throws {LockConfigurationError} an option is unknown or has a wrong value.
 *
 * @publicApi
 */
export function memoryLock(settings?: Settings<MemoryLockOptions>): LockStrategyFactory;
/** The same without text, for `Parameters<…>`, which reads the last signature. */
export function memoryLock(options?: MemoryLockOptions): LockStrategyFactory;
export function memoryLock(settings: Settings<MemoryLockOptions> = {}): LockStrategyFactory {
  const options = fromText<MemoryLockOptions>(settings, { resources: 'list', shutdownTimeout: 'duration' });
  checkKnownOptions('memoryLock', without(options, 'shutdownTimeout'), OPTIONS);
  const { resources = [] } = options;
  if (!Array.isArray(resources)) {
    throw new LockConfigurationError(
      `memoryLock: resources must be a list of first segments of keys, got ${String(resources)}.`,
    );
  }
  return adaptBuiltIn('memoryLock', options, ({ strategy }) => new MemoryLockStrategy(strategy, resources));
}

const OPTIONS: OptionNames<Omit<MemoryLockOptions, keyof DeprecatedStrategyOptions>> = { resources: true };
