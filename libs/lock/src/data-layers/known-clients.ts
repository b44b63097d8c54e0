import type { DatabaseClient, KnownClient, RawQuery } from '../contracts/database-client.js';
import { LockConfigurationError } from '../contracts/lock-error.js';
import { DRIZZLE } from './drizzle/client.js';
import { KNEX } from './knex/client.js';
import { KYSELY } from './kysely/client.js';
import { PRISMA } from './prisma/client.js';

/** The first whose method for raw SQL an object has is its client. */
const KNOWN_CLIENTS: readonly KnownClient[] = [PRISMA, KYSELY, KNEX, DRIZZLE];

export function knownClientOf(tx: unknown): KnownClient | undefined {
  const members = tx as Readonly<Record<string, unknown>> | undefined;
  const client = KNOWN_CLIENTS.find(({ rawMethod }) => typeof members?.[rawMethod] === 'function');
  // Prisma 8 has an `execute` too.
  return client === DRIZZLE && 'contract' in Object(tx) ? undefined : client;
}

export function isKnown(client: DatabaseClient | undefined): client is KnownClient {
  return client !== undefined && 'route' in client;
}

/** @throws {LockConfigurationError} the client is unknown, and there is no `query`. */
export function clientOf(tx: unknown, query: RawQuery | undefined): DatabaseClient {
  if (query !== undefined) return { query, readCommitted: {} };
  const client = knownClientOf(tx);
  if (client !== undefined) return client;
  throw new LockConfigurationError(
    'clsTransactions() knows Prisma, Drizzle, Knex and Kysely, but not Prisma 8. Tell it how your client runs a statement: ' +
      'clsTransactions({ query: (tx, sql) => … }). For TypeORM use typeormTransactions().',
  );
}
