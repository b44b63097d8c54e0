import type { EntityManager, EntityTarget, ObjectLiteral } from 'typeorm';
import { checkKnownOptions } from '../../contracts/known-options.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import {
  type DatabaseTuning,
  DEFAULT_TUNING,
} from '../../data-layers/typeorm/connections/database-tuning.js';
import type { RowMapping } from '../../data-layers/typeorm/rows/mapped-rows.js';
import type { DeprecatedStrategyOptions } from '../../contracts/old-members.js';

export type CurrentManager = () => EntityManager | undefined;

export interface DeprecatedTransactionsOptions {
  /** @deprecated Lets locks use READ COMMITTED on a data source with another level. Remove the level from the data source. */
  readonly isolationLevel?: 'READ COMMITTED';
  /** @deprecated Locks find the transaction around a call by themselves. Pass one that was begun by hand as an argument. */
  readonly currentManager?: CurrentManager;
}

export interface DeprecatedTypeormOptions extends DeprecatedTransactionsOptions, DeprecatedStrategyOptions {
  /** @deprecated How often a call retries after a deadlock, before its method has begun. Without it, 3. */
  readonly deadlockRetries?: number;
  /** @deprecated Milliseconds after which an unused row of the lock table is deleted. Without it, a week. */
  readonly purgeAfter?: number;
}

export const OLD_TRANSACTIONS_OPTIONS = ['isolationLevel', 'currentManager'] as const;
export const OLD_TYPEORM_OPTIONS = [
  ...OLD_TRANSACTIONS_OPTIONS,
  'deadlockRetries',
  'purgeAfter',
  'shutdownTimeout',
] as const;

export const OLD_TYPEORM_KINDS = {
  deadlockRetries: 'number',
  purgeAfter: 'duration',
  shutdownTimeout: 'duration',
} as const;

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

/** @deprecated An entity alone is locked as with `'for_no_key_update'`. */
export type RowLockMode = 'pessimistic_write' | 'for_no_key_update';

/** @deprecated Give the entity alone, and lock by its primary key. */
export interface MappedResource {
  readonly entity: EntityTarget<ObjectLiteral>;
  /** The unique property whose value stands in the key. The primary key when absent. */
  readonly by?: string;
  /** `'pessimistic_write'` when absent, which also blocks inserts of rows that refer to this one. MariaDB has no other. */
  readonly mode?: RowLockMode;
}

export function rowMappingOf(
  resource: string,
  mapped: EntityTarget<ObjectLiteral> | MappedResource,
): RowMapping {
  if (typeof mapped !== 'object' || mapped === null || !('entity' in mapped)) return { entity: mapped };
  const where = `typeormLock: resources.${resource}`;
  checkKnownOptions(where, mapped, { entity: true, by: true, mode: true }, '');
  const { entity, by, mode = 'pessimistic_write' } = mapped;
  if (!['pessimistic_write', 'for_no_key_update'].includes(mode)) {
    throw new LockConfigurationError(
      `${where}: mode must be 'pessimistic_write' or 'for_no_key_update', got ${mode}.`,
    );
  }
  return { entity, property: by, blocksReferences: mode === 'pessimistic_write' };
}
