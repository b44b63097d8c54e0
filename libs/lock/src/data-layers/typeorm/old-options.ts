/* The options of release 098ebc2 that today's interfaces still declare. Only `deprecated/typeorm` reads them. */
import type { EntityManager } from 'typeorm';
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
