import { checkKnownOptions, type OptionNames } from '../../contracts/known-options.js';
import { checkLockOptions } from '../../contracts/lock-call-options.js';
import type { LockTransactionsFactory } from '../../contracts/lock-transactions.js';
import { fromText, type Settings } from '../../contracts/settings.js';
import { without } from '../../deprecated/options.js';
import { adaptTypeormTransactions } from '../../deprecated/typeorm/managers.js';
import {
  type DeprecatedTransactionsOptions,
  OLD_TRANSACTIONS_OPTIONS,
  tuningOf,
} from '../../deprecated/typeorm/options.js';
import { checkTypeorm } from './lock/typeorm-lock.js';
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

/**
 * `transaction: true` for locked methods: begins a transaction, writes the lock's fencing token into it, runs the method
 * with all its queries inside, and commits. The lock is released after that. A holder that was overtaken by a later one
 * gets a `StaleLockError`, and writes nothing.
 *
 * Needs the migration {@link InstallDistributedLock1798156800000}.
 *
 * @throws {LockConfigurationError} an option is unknown, or has a value that can't work. Or TypeORM is too old.
 *
 * @publicApi
 */
export function typeormTransactions(settings?: Settings<TypeormTransactionsOptions>): LockTransactionsFactory;
/** The same without text, for `Parameters<…>`, which reads the last signature. */
export function typeormTransactions(options?: TypeormTransactionsOptions): LockTransactionsFactory;
export function typeormTransactions(
  settings: Settings<TypeormTransactionsOptions> = {},
): LockTransactionsFactory {
  checkTypeorm('typeormTransactions()');
  const options = fromText<TypeormTransactionsOptions>(settings, { ttl: 'duration', waitTime: 'duration' });
  checkKnownOptions('typeormTransactions', without(options, ...OLD_TRANSACTIONS_OPTIONS), OPTIONS, '');
  const { ttl = 10_000, waitTime = 15_000, currentManager } = options;
  checkLockOptions({ ttl, waitTime }, 'typeormTransactions');
  const resolved = { ...options, ttl, waitTime, tuning: tuningOf('typeormTransactions', options) };
  return (nest) => adaptTypeormTransactions(new TypeormTransactions(nest, resolved), currentManager);
}

const OPTIONS: OptionNames<Omit<TypeormTransactionsOptions, keyof DeprecatedTransactionsOptions>> = {
  dataSource: true,
  ttl: true,
  waitTime: true,
};
