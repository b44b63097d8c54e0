import { sqlLock } from '../stores/sql/sql-lock.js';
import type { StoreAddress } from './command-line.js';
import { databaseAt, strategyOf, type Store } from './store.js';

/** The least that the strategy takes (milliseconds). */
const MIN_TIMEOUT = 100;

/** The locks of `sqlLock()`. The command never creates their table. */
export function sqlStore(address: StoreAddress, timeout: number): Store {
  const { hosts, schema } = address;
  const { url, options } = databaseAt(address);
  return {
    strategy: strategyOf(
      sqlLock({ url, options, schema, timeout: Math.max(timeout, MIN_TIMEOUT), createTable: false }),
    ),
    factory: 'sqlLock()',
    name: 'The database',
    settings: `--schema (${schema ?? "the connection's own"}), and the address and name\nof the database (${hosts})`,
    limitation:
      'Only locks of sqlLock() are shown, each with its next waiter at most. ' +
      'Those of typeormLock() are open transactions: use the live page or LockService.inspect for them.',
  };
}
