/**
 * Describes an SQL statement for the guards, the checks that decide whether the statement may be sent. Most of the description comes from
 * the database client. If the statement's text doesn't show whether it writes, as in `SELECT create_order()`, the database is queried for
 * its functions.
 */
import type { Statement } from '../../contracts/data-layer.js';
import { queryFunctionsIfAllowed, mayCall } from '../../sql/stored-function-lookup.js';
import { namesIn, type SqlFamily } from '../../sql/sql-text-analysis.js';
import { runAsInternal } from '../state/internal-statement-context.js';
import type { Transaction } from '../state/transaction.js';
import { effectOf } from '../../sql/statement-effects.js';

/** Sends a statement of the library unchanged, and resolves to a response that `rowsOf` can read. */
export type Ask = (sql: string) => Promise<unknown>;

/** Describes an SQL statement that a database client is about to send, for the checks that decide whether it may be sent. */
export interface SentStatement {
  readonly statement: Statement;
  /** Undefined for a database whose SQL the library doesn't know. */
  readonly family: SqlFamily | undefined;
  /** Sends a query on the same connection as the statement, if the statement has a connection yet. */
  readonly ask?: Ask | undefined;
  /** The open transaction that the application has begun on the statement's connection. */
  readonly own?: ApplicationTransaction | undefined;
  /** Set if the statement runs in the transaction of a locked call with `transaction: true`. */
  readonly joined?: Transaction | undefined;
  /**
   * Whether the statement was sent through the given database client, or through a copy of that client. This tells the locked call's own
   * client (`LayerSource.client`) from a second one, which may write outside the call's transaction.
   */
  isFromClient?(client: object): boolean;
}

/** Describes a transaction that the application has begun itself, for the checks that decide whether a statement may be sent in it. */
export interface ApplicationTransaction {
  /**
   * When the database transaction began, by `performance.now()`. Needed because the library may create its {@link transaction} object only
   * later. If absent, the time at which that object was created is used.
   */
  readonly begunAt?: number;
  /**
   * The library's object that tracks this database transaction, and keeps locks held until the commit. The library may create that object
   * only when it is needed, so this is undefined until then.
   */
  readonly transaction?: Transaction | undefined;
  /**
   * Whether the transaction was begun through a wrapper of the database client, such as nestjs-cls. The library then sees this one
   * transaction twice, through the wrapper and through the client, and must not take it for two.
   */
  readonly isClaimed?: boolean;
  /**
   * Advice for an error message: how the user can make a locked method run inside this transaction. The text depends on the database
   * client.
   */
  readonly cure: string;
  /** If set, the COMMIT rejects with this error. This works even without a {@link transaction} object. */
  deferredError?: Error | undefined;
}

/** A guard's result: the error if the statement must not be sent. It is a promise only if the guard has to query the database. */
export type Refusal = Error | Promise<Error | undefined> | undefined;

export function unlessRefused<T>(refusal: Refusal, send: () => Promise<T>): Promise<T> {
  if (refusal === undefined) return send();
  return Promise.resolve(refusal).then((error) => (error === undefined ? send() : Promise.reject(error)));
}

/** What {@link writeOf} returns for a statement that writes for certain, such as an UPDATE. */
export const CERTAIN_WRITE = '';

/**
 * Tells whether an SQL statement writes. Returns:
 * - {@link CERTAIN_WRITE} for a statement that always writes, such as an UPDATE;
 * - the names in the SQL, if the statement writes only if one of them is a writing function, as in `SELECT create_order()`;
 * - undefined for a statement that doesn't write.
 */
export function writeOf({
  statement,
  family,
}: Pick<SentStatement, 'statement' | 'family'>): string | undefined {
  const effect = effectOf(statement, family);
  if (effect === 'rows') return CERTAIN_WRITE;
  return effect === 'maybe' && family !== undefined ? namesIn(statement as string, family) : undefined;
}

/**
 * Resolves to a function that tells whether a statement such as `SELECT create_order()` writes. Pass that function the result of {@link
 * writeOf} for the statement.
 *
 * The database is queried for its stored functions that may write. If it gives no list, every stored function is assumed to write.
 */
export async function loadWriteTest({
  family,
  ask,
}: Pick<SentStatement, 'family' | 'ask'>): Promise<(write: string) => boolean> {
  const functions = family && ask && (await runAsInternal(() => queryFunctionsIfAllowed(family, ask)));
  return (write) => write === CERTAIN_WRITE || functions === undefined || mayCall(write, functions);
}
