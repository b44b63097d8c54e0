import { named, withFacts } from '../../contracts/factory-facts.js';
import { checkKnownOptions, type OptionNames } from '../../contracts/known-options.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import type { LockStrategyFactory } from '../../contracts/lock-strategy.js';
import { addOldMembers } from '../../contracts/old-aliases.js';
import { fromText, type Settings } from '../../contracts/settings.js';
import type { DeprecatedStrategyOptions } from '../../contracts/old-members.js';
import { MemoryLockStrategy } from './memory-lock.strategy.js';

/** The options of {@link memoryLock}. */
export interface MemoryLockOptions extends DeprecatedStrategyOptions {
  /** First segments of the keys that this strategy locks, if the application has several strategies. */
  readonly resources?: readonly string[];
}

/** The factory behind the public `memoryLock()`, which is in `entries/memory-lock.ts`. It takes today's options only. */
export function memoryLock(settings: Settings<MemoryLockOptions> = {}): LockStrategyFactory {
  const options = fromText<MemoryLockOptions>(settings, { resources: 'list' });
  checkKnownOptions<CurrentOptions>('memoryLock', options, OPTIONS);
  const { resources = [] } = options;
  if (!Array.isArray(resources)) {
    throw new LockConfigurationError(
      `memoryLock: resources must be a list of first segments of keys, got ${String(resources)}.`,
    );
  }
  return withFacts({ resources }, (nest) =>
    addOldMembers(named('memoryLock()', new MemoryLockStrategy(nest.strategy, resources)), nest),
  );
}

type CurrentOptions = Omit<MemoryLockOptions, keyof DeprecatedStrategyOptions>;

const OPTIONS: OptionNames<CurrentOptions> = { resources: true };
