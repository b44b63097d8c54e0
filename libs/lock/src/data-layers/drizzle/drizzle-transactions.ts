/** `drizzleTransactions()`, the public factory that provides `transaction: true` for an injected Drizzle client. */
import type { InjectionToken } from '@nestjs/common';
import type { LockTransactionsFactory } from '../../contracts/lock-transactions.js';
import type { Settings } from '../../contracts/options/text-settings.js';
import { unsupportedDatabase } from '../../sql/database-detection.js';
import type { InjectedClientOptions } from '../shared/client-options.js';
import { injectedTransactions, type ClientKind } from '../shared/injected-client-discovery.js';
import { DrizzleLayer } from './drizzle-layer.js';
import {
  entityKindOf,
  isPool,
  missingDrizzleMembers,
  missingPoolError,
  replicasOf,
  rootOf,
  type Database,
} from './private-members.js';

/**
 * The default type of the `tx` that the `onBegin` callback gets. For the full API, declare that parameter with the type of your own client.
 *
 * @publicApi
 */
export interface DrizzleTransaction {
  execute(query: string | { getSQL(): unknown }): PromiseLike<unknown>;
}

/**
 * `transaction: true` for Drizzle on a pool of `pg`, postgres.js or `mysql2`. It begins a transaction, writes the lock's fencing token
 * into it, runs the method, commits, and then releases the lock. The method's queries on the injected client join, and
 * `db.transaction()` becomes a savepoint.
 *
 * Needs the table `distributed_lock` in PostgreSQL, MariaDB or MySQL: `docs/orms/drizzle.md` has its schema.
 *
 * @param token - the injection token of the client, such as `'DRIZZLE'`
 * @throws {LockConfigurationError} the token or an option can't work. A client that can't be protected fails the application's startup.
 *
 * @publicApi
 */
export function drizzleTransactions(
  token: InjectionToken,
  settings: Settings<InjectedClientOptions<DrizzleTransaction>> = {},
): LockTransactionsFactory {
  return injectedTransactions(KIND, token, settings);
}

const KIND: ClientKind<Database, Database> = {
  name: 'Drizzle',
  user: 'drizzleTransactions()',
  rootOf,
  missingOf: missingDrizzleMembers,
  refusalOf(root) {
    if (entityKindOf(Reflect.get(root, 'dialect'))?.startsWith('SQLite'))
      return unsupportedDatabase(KIND.user, 'the dialect "sqlite"');
    return missingDrizzleMembers(root).length > 0 || isPool(root.session.client)
      ? undefined
      : missingPoolError();
  },
  layerOf: (root, client) => new DrizzleLayer(root, replicasOf(client)),
};
