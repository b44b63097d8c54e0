import { LockConfigurationError } from '../../contracts/lock-error.js';
import { missingMembers } from '../../contracts/private-members.js';

/** Runs a statement as it is. Resolves to whatever the client answers: see {@link rowsOf}. */
export type Query = (tx: never, sql: string) => Promise<unknown>;

export type ClientName = 'Prisma' | 'Kysely' | 'Knex' | 'Drizzle';

/** The differences between database clients. */
export interface Client {
  /** Undefined for the client of another adapter. */
  readonly name?: ClientName;
  readonly query: Query;
  /** The options of its adapter for a transaction with this isolation level. */
  readonly readCommitted: object;
  /** Whether the client itself talks to MariaDB or MySQL. Known before any query, from its private members. */
  readonly isMysql?: (client: never) => boolean;
  /** The private members that `isMysql` reads, and those that `routed-clients.ts` uses. */
  readonly privateMembers?: { readonly isMysql: string; readonly routing: readonly string[] };
}

/** Each client by its method for raw SQL, because none of the packages may be installed. */
const CLIENTS: Readonly<Record<string, Client>> = {
  $queryRawUnsafe: {
    name: 'Prisma',
    query: async (tx: { $queryRawUnsafe: (sql: string) => Promise<unknown> }, sql) => tx.$queryRawUnsafe(sql),
    readCommitted: { isolationLevel: 'ReadCommitted' },
    isMysql: (client: { _activeProvider?: string }) => client._activeProvider === 'mysql',
    privateMembers: { isMysql: '_activeProvider', routing: [] },
  },
  executeQuery: {
    name: 'Kysely',
    // Plugins may change the rows in any way.
    query: (tx: { withoutPlugins(): { executeQuery: (query: object) => Promise<unknown> } }, sql) =>
      tx
        .withoutPlugins()
        .executeQuery({ sql, parameters: [], query: { kind: 'RawNode' }, queryId: { queryId: 'fence' } }),
    readCommitted: { isolationLevel: 'read committed' },
    isMysql: (client: { getExecutor?: () => { adapter?: object } }) =>
      /Mysql/.test(client.getExecutor?.().adapter?.constructor.name ?? ''),
    privateMembers: {
      isMysql: 'getExecutor().adapter',
      routing: ['executeQuery', 'stream', 'plugins', 'withPlugins', 'withoutPlugins'].map(
        (name) => `getExecutor().${name}`,
      ),
    },
  },
  raw: {
    name: 'Knex',
    // Its builder runs when it is awaited.
    query: async (tx: { raw: (sql: string) => PromiseLike<unknown> }, sql) => tx.raw(sql),
    readCommitted: { isolationLevel: 'read committed' },
    isMysql: (knex: { client?: { dialect?: string } }) => knex.client?.dialect === 'mysql',
    privateMembers: {
      isMysql: 'client.dialect',
      routing: [
        'client.query',
        'client.stream',
        'client.acquireConnection',
        'client.releaseConnection',
        'context.transaction',
      ],
    },
  },
  execute: {
    name: 'Drizzle',
    query: async (tx: { execute: (sql: string) => PromiseLike<unknown> }, sql) => tx.execute(sql),
    readCommitted: { isolationLevel: 'read committed' },
    isMysql: (client: { dialect?: { escapeName?: (name: string) => string } }) =>
      client.dialect?.escapeName?.('a') === '`a`',
    privateMembers: { isMysql: 'dialect.escapeName', routing: ['session.prepareQuery'] },
  },
};

export function knownClientOf(tx: unknown): Client | undefined {
  const members = tx as Readonly<Record<string, unknown>> | undefined;
  return Object.entries(CLIENTS).find(([method]) => typeof members?.[method] === 'function')?.[1];
}

/** Returns whether the queries of a client can be routed. Warns of what its missing private members cost. */
export function checkClient(
  instance: object,
  { name, privateMembers }: Client,
  source: { warnOfMissing(name: string, missing: readonly string[], loss: string): void },
): boolean {
  if (name === undefined || privateMembers === undefined) return false;
  const routing = missingMembers(instance, privateMembers.routing);
  if (routing.length > 0) source.warnOfMissing(name, routing, `${UNSEEN_QUERIES} ${OLD_SNAPSHOT}`);
  else source.warnOfMissing(name, missingMembers(instance, [privateMembers.isMysql]), OLD_SNAPSHOT);
  return routing.length === 0;
}

const UNSEEN_QUERIES =
  "The library can't see its queries: await them all, run none beside a nested call, and send no COMMIT inside a lock.";

const OLD_SNAPSHOT =
  'On MySQL and MariaDB, a lock inside your own transaction can read an old snapshot: begin those with READ COMMITTED.';

/** @throws {LockConfigurationError} the client is unknown, and there is no `query`. */
export function clientOf(tx: unknown, query: Query | undefined): Client {
  if (query !== undefined) return { query, readCommitted: {} };
  const client = knownClientOf(tx);
  if (client !== undefined) return client;
  throw new LockConfigurationError(
    'clsTransactions() knows Prisma, Drizzle, Knex and Kysely. Tell it how your client runs a statement: ' +
      'clsTransactions({ query: (tx, sql) => … }). For TypeORM use typeormTransactions().',
  );
}

/** Clients answer the rows, an object that has them, or an array of the rows and more. */
export function rowsOf(answer: unknown): readonly Readonly<Record<string, unknown>>[] {
  const rows: unknown = Array.isArray(answer) ? answer : (answer as { readonly rows: unknown }).rows;
  const [first] = rows as readonly unknown[];
  return ((Array.isArray(first) ? first : rows) as readonly object[]).map(inSnakeCase);
}

/** Gives columns the names that they have in the library's SQL. A client may have changed `taken_at` to `takenAt` or `TAKEN_AT`. */
function inSnakeCase(row: object): Readonly<Record<string, unknown>> {
  const nameOf = (column: string): string => column.replace(/(?<=[a-z])[A-Z]/g, '_$&').toLowerCase();
  return Object.fromEntries(Object.entries(row).map(([column, value]) => [nameOf(column), value as unknown]));
}
