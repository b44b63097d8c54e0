import { factsOf, withFacts } from '../../contracts/factory-facts.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import {
  type DatabaseTuning,
  DEFAULT_TUNING,
} from '../../data-layers/typeorm/connections/database-tuning.js';
import type { LockStrategyFactory } from '../../contracts/lock-strategy.js';
import type { LockTransactionsFactory } from '../../contracts/lock-transactions.js';
import { fromText, type Settings } from '../../contracts/settings.js';
import { typeormLock, type RowLockSettings } from '../../data-layers/typeorm/lock/typeorm-lock.js';
import type { DeprecatedTypeormOptions } from '../../data-layers/typeorm/old-options.js';
import {
  typeormTransactions,
  type TypeormTransactionsOptions,
} from '../../data-layers/typeorm/typeorm-transactions.factory.js';
import { without, withShutdownTimeout } from '../options.js';
import { adaptTypeormLock, adaptTypeormTransactions } from './managers.js';

export const OLD_TRANSACTIONS_OPTIONS = ['isolationLevel', 'currentManager'] as const;
export const OLD_TYPEORM_OPTIONS = [
  ...OLD_TRANSACTIONS_OPTIONS,
  'deadlockRetries',
  'purgeAfter',
  'shutdownTimeout',
] as const;

/** `typeormLock()` with an old option. */
export function oldTypeormLock(settings: RowLockSettings): LockStrategyFactory {
  const old = fromText<DeprecatedTypeormOptions>(settings, {
    deadlockRetries: 'number',
    purgeAfter: 'duration',
    isolationLevel: ['READ COMMITTED'],
  });
  const build = typeormLock(without(settings, OLD_TYPEORM_OPTIONS), tuningOf('typeormLock', old));
  const adapted = withFacts(factsOf(build), (nest) => adaptTypeormLock(build(nest), old.currentManager));
  return withShutdownTimeout('typeormLock', settings, adapted);
}

/** `typeormTransactions()` with an old option. */
export function oldTypeormTransactions(
  settings: Settings<TypeormTransactionsOptions>,
): LockTransactionsFactory {
  const { isolationLevel, currentManager } = fromText<TypeormTransactionsOptions>(settings, {
    isolationLevel: ['READ COMMITTED'],
  });
  const tuning = tuningOf('typeormTransactions', { isolationLevel, currentManager });
  const build = typeormTransactions(without(settings, OLD_TRANSACTIONS_OPTIONS), tuning);
  return (nest) => adaptTypeormTransactions(build(nest), currentManager);
}

/** @throws {LockConfigurationError} an old option has a value that can't work. */
export function tuningOf(where: string, options: DeprecatedTypeormOptions): DatabaseTuning {
  const { purgeAfter = DEFAULT_TUNING.purgeAge, deadlockRetries = DEFAULT_TUNING.maxDeadlockRetries } =
    options;
  const { isolationLevel, currentManager } = options;
  const check = (option: keyof typeof options, isRight: boolean, expected: string): void => {
    if (options[option] === undefined || isRight) return;
    throw new LockConfigurationError(
      `${where}: ${option} must be ${expected}, got ${String(options[option])}.`,
    );
  };
  check(
    'purgeAfter',
    typeof purgeAfter === 'number' && purgeAfter >= 60_000,
    'a number of milliseconds from 60000',
  );
  check(
    'deadlockRetries',
    Number.isInteger(deadlockRetries) && deadlockRetries >= 0,
    'a whole number from 0',
  );
  check('isolationLevel', isolationLevel === 'READ COMMITTED', "'READ COMMITTED'");
  check('currentManager', typeof currentManager === 'function', 'a function');
  return {
    purgeAge: purgeAfter,
    maxDeadlockRetries: deadlockRetries,
    overridesIsolation: isolationLevel !== undefined,
  };
}
