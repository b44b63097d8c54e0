/** Methods that only some built-in strategies have. The core calls them if they are there. */
import type { LockStrategy } from '../lock-strategy.js';

/** A built-in strategy that takes its connections from the application's pool. */
export interface PooledStrategy extends LockStrategy {
  /** How many of the pool's connections locked calls may use at once. Undefined before the first locked call. */
  readonly connections?: number | undefined;
  /** Whether the calls for this key are waiting for a free database connection, rather than for the lock. */
  lacksConnection?(key: string): boolean;
  /** Whether a call that arrives now might have to wait for a connection. */
  mayLackConnection?(): boolean;
  /** Rejects if the database doesn't respond within `limit` milliseconds. It also works while the pool is full. */
  ping?(limit: number): Promise<void>;
  /** Whether the first waiter for this key waits inside the database, and so occupies a connection. */
  waitsWithConnection?(key: string): boolean;
  /**
   * Advice for the message about a long wait, if requests are queueing for a database connection right now. It names the cause and the fix.
   */
  adviceOnPool?(key?: string): string | undefined;
}

/**
 * The extra methods of `typeormLock()`, whose keys can stand for entity rows, such as `stock:42` for the Stock with id 42. The strategy
 * knows the entities' columns only after it has connected.
 */
export interface RowStrategy extends LockStrategy {
  whyNeverLocked?(template: string): string | undefined;
  textColumnOf?(resource: string): string | undefined;
  /** The name of the entity whose rows are locked by keys with this first segment, such as `Stock` for `stock`. */
  entityOf?(resource: string): string | undefined;
  isOnMysql?(): boolean;
}
