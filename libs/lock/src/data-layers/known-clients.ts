/** Lists the database clients other than TypeORM that the library supports, and recognizes them. Add a new client here. */
import { attempt } from '../utils/provider-proxies.js';
import type {
  ClientWatch,
  DatabaseClient,
  KnownClient,
  RawQuery,
} from '../contracts/internal/database-client.js';
import type { LockIntegrations } from '../contracts/integrations.js';
import { LockConfigurationError } from '../contracts/lock-error.js';
import { DRIZZLE } from './drizzle/client.js';
import { DRIZZLE_WATCH, guardDrizzle } from './drizzle/watch.js';
import { KNEX } from './knex/client.js';
import { guardKnex, KNEX_WATCH } from './knex/watch.js';
import { KYSELY } from './kysely/client.js';
import { guardKysely, KYSELY_WATCH } from './kysely/watch.js';
import { MIKRO_ORM_WATCH } from './mikro-orm/watch.js';
import { PRISMA } from './prisma/client.js';
import { guardPrisma, PRISMA_WATCH } from './prisma/watch.js';
import { PRISMA_8_WATCH } from './prisma-8/watch.js';
import { SEQUELIZE_WATCH } from './sequelize/watch.js';

const WATCHES = [
  MIKRO_ORM_WATCH,
  SEQUELIZE_WATCH,
  PRISMA_WATCH,
  PRISMA_8_WATCH,
  KNEX_WATCH,
  KYSELY_WATCH,
  DRIZZLE_WATCH,
];

/**
 * Checks whether a Nest provider is a database client. If so, the client is patched so that the library sees its statements and
 * transactions. The provider's fields are searched too, but only for clients of Prisma, Drizzle, Knex and Kysely.
 */
export function watchClientsOf(provider: unknown, integrations?: LockIntegrations): void {
  if (Object(provider) !== provider || Array.isArray(provider) || ArrayBuffer.isView(provider)) return;
  const fields = attempt(() => Object.values(Object.getOwnPropertyDescriptors(provider))) ?? [];
  const values = fields.map(({ value }): unknown => value).filter((value) => Object(value) === value);
  for (const each of switchedOn(integrations))
    for (const value of each.integration === 'clients' ? [provider, ...values] : [provider])
      attempt(() => each.watch(value as object));
}

export function isOpenTransaction(arg: unknown, integrations?: LockIntegrations): boolean {
  if (Object(arg) !== arg) return false;
  return switchedOn(integrations).some((each) => attempt(() => each.isOpenTransaction(arg as never)));
}

function switchedOn(integrations: LockIntegrations = {}): readonly ClientWatch[] {
  return WATCHES.filter(({ integration }) => integrations[integration] !== false);
}

/**
 * For each kind of database client, the function that patches a client so that the library can reject unsafe statements, such as a write
 * after a lost lock. Each returns an object that identifies the client and all its copies. `clsTransactions()` uses this table.
 */
export const GUARDS = { Prisma: guardPrisma, Drizzle: guardDrizzle, Knex: guardKnex, Kysely: guardKysely };

/**
 * The database clients that `clsTransactions()` recognizes, each by its method for raw SQL (`rawMethod`). The first match wins, so the
 * order matters.
 */
const KNOWN_CLIENTS: readonly KnownClient[] = [PRISMA, KYSELY, KNEX, DRIZZLE];

export function knownClientOf(tx: unknown): KnownClient | undefined {
  const members = tx as Readonly<Record<string, unknown>> | undefined;
  const client = KNOWN_CLIENTS.find(({ rawMethod }) => typeof members?.[rawMethod] === 'function');
  // A client of Prisma 8 has an `execute` method too, and must not be mistaken for Drizzle. Its `contract` tells them apart.
  return client === DRIZZLE && 'contract' in Object(tx) ? undefined : client;
}

export function isKnown(client: DatabaseClient | undefined): client is KnownClient {
  return client !== undefined && 'route' in client;
}

/**
 * Chooses how `clsTransactions()` sends its SQL: with the user's option `query`, or else through a client that the library recognizes.
 *
 * @throws {LockConfigurationError} the client is unknown, and there is no `query`.
 */
export function clientOf(tx: unknown, query: RawQuery | undefined): DatabaseClient {
  if (query !== undefined) return { query, readCommitted: {} };
  const client = knownClientOf(tx);
  if (client !== undefined) return client;
  throw new LockConfigurationError(
    'clsTransactions() knows Prisma 6 and 7, Drizzle, Knex and Kysely. Tell it how your client runs a statement: ' +
      'clsTransactions({ query: (tx, sql) => … }). For TypeORM, use typeormTransactions(). For Prisma 8, use prismaTransactions().',
  );
}
