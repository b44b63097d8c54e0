import { checkKnownOptions, type OptionNames } from '../../contracts/known-options.js';
import { checkLockOptions } from '../../contracts/lock-call-options.js';
import type { LockTransactionsFactory } from '../../contracts/lock-transactions.js';
import { fromText, type Settings } from '../../contracts/settings.js';
import { missingUnits, warnOfSlips } from '../../contracts/setting-slips.js';
import { type DatabaseTuning, DEFAULT_TUNING } from './connections/database-tuning.js';
import { checkTypeorm, DATA_SOURCE_USAGE } from './lock/typeorm-lock.js';
import type { DeprecatedTransactionsOptions } from './old-options.js';
import { TypeormTransactions } from './typeorm-transactions.js';

/** How {@link typeormTransactions} works. All durations are milliseconds. */
export interface TypeormTransactionsOptions extends DeprecatedTransactionsOptions {
  /**
   * The data source of `transaction: true`.
   *
   * @defaultValue the default data source
   */
  readonly dataSource?: string;
  /**
   * How long the server keeps the transaction of a crashed, paused or disconnected process. Renewed while the method runs.
   * It counts from the end of a running query.
   *
   * @defaultValue 10000
   */
  readonly ttl?: number;
  /**
   * How long a call waits for a connection, and for the open transaction of an earlier holder that has lost the lock.
   *
   * @defaultValue 15000
   */
  readonly waitTime?: number;
}

/** The factory behind the public `typeormTransactions()`, which is in `entries/typeorm.ts`. It takes today's options only. */
export function typeormTransactions(
  settings: Settings<TypeormTransactionsOptions> = {},
  tuning: DatabaseTuning = DEFAULT_TUNING,
): LockTransactionsFactory {
  checkTypeorm('typeormTransactions()');
  const options = fromText<TypeormTransactionsOptions>(settings, { ttl: 'duration', waitTime: 'duration' });
  checkKnownOptions<CurrentOptions>('typeormTransactions', options, OPTIONS, '', DATA_SOURCE_USAGE);
  const { ttl = 10_000, waitTime = 15_000 } = options;
  checkLockOptions({ ttl, waitTime }, 'typeormTransactions');
  warnOfSlips(missingUnits('typeormTransactions', settings));
  const resolved = { ...options, ttl, waitTime, tuning };
  return (nest) => new TypeormTransactions(nest, resolved);
}

type CurrentOptions = Omit<TypeormTransactionsOptions, keyof DeprecatedTransactionsOptions>;

const OPTIONS: OptionNames<CurrentOptions> = {
  dataSource: true,
  ttl: true,
  waitTime: true,
};
