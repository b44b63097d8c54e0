/**
 * What the library uses of Prisma 8. The package may not be installed, so nothing is imported from it.
 *
 * A **client** (`db`) sends all its work through one **runtime**, which runs the middleware and passes SQL to one **driver**. The driver's
 * interface is public, because each database implements it. The runtime's members are not, so the startup checks that they exist.
 */
import { LockConfigurationError } from '../../contracts/lock-error.js';
import type { SqlFamily } from '../../sql/sql-text-analysis.js';
import { missingMembers, missingMembersText } from '../../utils/private-members.js';
import { unbound } from '../../utils/provider-proxies.js';
import { processGlobal } from '../../utils/process-global.js';

export interface Client {
  /** An object that only this client and its copies have. */
  readonly stack: object;
  readonly contract: { readonly target: string };
  runtime(): Runtime;
  transaction<T>(work: (tx: Tx) => PromiseLike<T>, options?: Options): Promise<T>;
}

/** What the callback of `db.transaction()` gets. */
export interface Tx {
  execute: (plan: unknown) => Promise<unknown>;
  transaction<T>(work: (inner: Tx) => PromiseLike<T>): Promise<T>;
}

export interface Options {
  readonly isolationLevel?: string | undefined;
  readonly timeout?: number | null | undefined;
}

export interface Runtime {
  readonly driver: Driver;
}

export interface Request {
  readonly sql: string;
  readonly params?: readonly unknown[] | undefined;
}

export interface Queryable {
  /** Sends the statement when the first row is read. */
  query(request: Request): AsyncIterable<object>;
  /** A faster way to get all rows, from Prisma 8.1 on. Returns undefined, and sends nothing, if the client has the option `cursor`. */
  queryAll?(request: Request): Promise<Rows> | undefined;
  execute(request: Request): Promise<unknown>;
}

export interface Rows {
  readonly columns: readonly string[];
  /** Each row is a record, or the list of its values. */
  readonly rows: readonly object[];
}

export interface Driver extends Queryable {
  acquireConnection(): Promise<Connection>;
}

export interface Connection extends Queryable {
  beginTransaction(options?: Options): Promise<DriverTransaction>;
  release(): Promise<void>;
  destroy(reason?: unknown): Promise<void>;
}

/** The driver's object for a transaction or savepoint. */
export interface DriverTransaction extends Queryable {
  /** Resolves to the `pg` client of the connection. Only a client from a pool has `release`. */
  acquireClient?(): Promise<object>;
  commit(): Promise<void>;
  rollback(): Promise<void>;
  savepoint(name: string): Promise<DriverTransaction>;
}

/** The runtime's object for a transaction. */
export interface RuntimeTransaction {
  execute: (plan: unknown) => Promise<unknown>;
  readonly runtime: { startTransactionActivity(parent: Activity): Promise<Activity> };
  /** The transaction and its open savepoints. */
  readonly stack: { readonly top: { readonly activity: Activity } };
}

/** Prisma's record of a transaction or savepoint for its middleware. The records of statements are its children. */
export interface Activity {
  readonly activity: object;
  readonly ctx: object;
  acceptsChildren(): boolean;
  adopt(child: object): object;
  end(result: { readonly by: 'release' | 'rollback'; readonly outcome: 'succeeded' }): Promise<void>;
}

const roots = processGlobal('prisma-8-roots', () => new WeakMap<object, Client>());

/**
 * Returns the one object that stands for a client of Prisma 8 and its copies, such as a service after `Object.assign(this, db)`. Returns
 * undefined for any other value, including a mock.
 */
export function rootOf(value: unknown): Client | undefined {
  const client = Object(value) as Client;
  const hasAll = (...names: string[]): boolean => names.every((name) => name in client);
  if (!hasAll('transaction', 'orm', 'contract') || typeof client.contract?.target !== 'string')
    return undefined;
  if (hasAll('stack')) return roots.getOrInsert(unbound(client, 'stack'), client);
  // A client whose `stack` was renamed is known by its public members, so that the startup can name what is missing.
  return hasAll('runtime', 'connect', 'context') ? client : undefined;
}

/** The kind of database of a client. Undefined for a database whose SQL the library doesn't know, such as SQLite. */
export function familyOf({ contract }: Client): SqlFamily | undefined {
  return contract.target === 'postgres' ? 'postgres' : undefined;
}

const DRIVER_MEMBERS = ['driver.query', 'driver.execute', 'driver.acquireConnection'];

/** Lists the members of the driver that the library patches, and that the installed version of Prisma lacks. */
export function missingDriverMembers(runtime: Runtime): readonly string[] {
  return missingMembers(runtime, DRIVER_MEMBERS);
}

/** Does the same for all members of the client and its runtime that the data layer needs. */
export function missingRuntimeMembers(client: Client): readonly string[] {
  const members = [...DRIVER_MEMBERS, 'connection', 'parentOf', 'ea_startActivityOnRoute'];
  return missingMembers(client, ['stack', ...members.map((member) => `runtime().${member}`)]);
}

const TRANSACTION_MEMBERS = [
  'execute',
  'runtime.startTransactionActivity',
  ...['activity', 'ctx', 'acceptsChildren', 'adopt', 'end'].map((member) => `stack.top.activity.${member}`),
];

/** Returns an error if a transaction of the runtime lacks a member. That can't be checked before the transaction has begun. */
export function refusalOfTransaction(transaction: unknown): Error | undefined {
  return refusalOf(missingMembers(transaction, TRANSACTION_MEMBERS));
}

/** Does the same for the route of a model call. */
export function refusalOfRoute(route: unknown): Error | undefined {
  return refusalOf(missingMembers({ route }, ['route.scope', 'route.transaction']));
}

function refusalOf(missing: readonly string[]): Error | undefined {
  if (missing.length === 0) return undefined;
  return new LockConfigurationError(
    missingMembersText(
      'Prisma',
      missing,
      "So prismaTransactions() can't make its queries join a transaction.",
    ),
  );
}
