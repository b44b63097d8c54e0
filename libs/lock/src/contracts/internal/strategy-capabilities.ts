/** Methods that only some built-in strategies have. The core calls them if they are there. */
import type { LockStrategy } from '../lock-strategy.js';

/** A built-in strategy that takes its connections from the application's pool. */
export interface PooledStrategy extends LockStrategy {
  /** How many connections locked calls may use at once. Undefined before the first call. */
  readonly connections?: number | undefined;
  /** Whether the calls that wait for a key do so because they get no connection. */
  lacksConnection?(key: string): boolean;
  /** Whether the first call that waits for a key does so in the database, and keeps a connection meanwhile. */
  waitsWithConnection?(key: string): boolean;
  /** A sentence with the cause and the cure of a long wait, if requests are waiting for the pool right now. */
  adviceOnPool?(key?: string): string | undefined;
}

/** A strategy whose keys can name rows, which is `typeormLock()`. It knows the mapped columns only after it has connected. */
export interface RowStrategy extends LockStrategy {
  whyNeverLocked?(template: string): string | undefined;
  textColumnOf?(resource: string): string | undefined;
  /** The name of the entity whose rows the keys of a resource lock. */
  entityOf?(resource: string): string | undefined;
  isOnMysql?(): boolean;
}
