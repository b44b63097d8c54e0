import { PURGE_AGE_MS } from '../../../sql/table-purge.js';

/** Settings whose defaults fit nearly every application. */
export interface DatabaseTuning {
  /** Milliseconds after which an unused row of the lock table is deleted. */
  readonly purgeAge: number;
  /** How often a call retries when the database rolls it back because of a deadlock, before its method has begun. */
  readonly maxDeadlockRetries: number;
  /** Whether locks use READ COMMITTED on a data source with another level. Otherwise such a data source is refused. */
  readonly overridesIsolation: boolean;
}

export const DEFAULT_TUNING: DatabaseTuning = {
  purgeAge: PURGE_AGE_MS,
  maxDeadlockRetries: 3,
  overridesIsolation: false,
};
