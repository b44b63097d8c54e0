/* The options of release 098ebc2 that today's interfaces still declare. Only `deprecated/typeorm` reads them. */
import type { EntityManager, EntityTarget, ObjectLiteral } from 'typeorm';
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

/** Whether a value of `resources` has the old form `{ entity }`. */
export function isMappedResource(mapped: unknown): mapped is MappedResource {
  return typeof mapped === 'object' && mapped !== null && 'entity' in mapped;
}
