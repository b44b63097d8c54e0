/** Methods that only some built-in strategies have. The core calls them if they are there. */
import type { LockStrategy } from '../lock-strategy.js';

/** A strategy of the library that shares the application's pool. */
export interface PooledStrategy extends LockStrategy {
  /** How many connections its calls may use. Undefined before the first call. */
  readonly connections?: number | undefined;
  /** Whether the calls that wait for a key do so because they get no connection. */
  lacksConnection?(key: string): boolean;
  /** Whether the first call that waits for a key does so in the database, and keeps a connection meanwhile. */
  waitsWithConnection?(key: string): boolean;
  /** Cause and remedy of a long wait, if requests wait for that pool now. */
  adviceOnPool?(key?: string): string | undefined;
}

/** `typeormLock()` has these methods. It knows its columns once it is connected. */
export interface RowStrategy extends LockStrategy {
  whyNeverLocked?(template: string): string | undefined;
  textColumnOf?(resource: string): string | undefined;
  /** The name of the entity whose rows the keys of a resource lock. */
  entityOf?(resource: string): string | undefined;
  isOnMysql?(): boolean;
}
