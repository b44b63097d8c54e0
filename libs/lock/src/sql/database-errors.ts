/** Classifies the errors of PostgreSQL, MariaDB and MySQL, also when an ORM has wrapped the driver's error. */
import { LOCK_ALL_KEYS_ADVICE, replaceAdvice, type LockBusyError } from '../contracts/lock-error.js';

/**
 * What an error of the database means for a lock:
 * - `busy`: another call held the lock for the whole wait time.
 * - `deadlock`: the whole transaction may be tried again.
 * - `schema`: the lock table is missing or has other columns, or the user lacks a privilege on it.
 * - `unsupported`: the server lacks a feature that the statement needs.
 * - `value`: the value in the key doesn't fit the entity's column.
 * - `unavailable`: any other error.
 */
export type DatabaseFailure = 'busy' | 'deadlock' | 'schema' | 'unsupported' | 'value' | 'unavailable';

export type FailureCodes = Readonly<Record<Exclude<DatabaseFailure, 'unavailable'>, readonly unknown[]>>;

export function failureOf(error: unknown, failures: FailureCodes): DatabaseFailure {
  const found = codesOf(error);
  const known = Object.entries(failures).find(([, codes]) =>
    codes.some((code) => found.includes(String(code))),
  );
  return (known?.[0] as DatabaseFailure | undefined) ?? 'unavailable';
}

/** Advice after a wait has timed out. The database doesn't say whether a statement has waited for a row or for its whole table. */
export const BLOCKED_TABLE_ADVICE =
  'One possible cause is a blocked table, as during a backup or ALTER TABLE.';

/**
 * Whether PostgreSQL has run out of shared memory for locks. Other out-of-memory errors have the same code, so this looks for the setting's
 * name in the error's hint. That name stays the same in a translated hint.
 */
export function isOutOfLocks(error: unknown): boolean {
  return wrappedErrorsOf(error).some(({ hint }) => String(hint).includes('max_locks_per_transaction'));
}

export const TOO_MANY_LOCKS_ADVICE: string =
  "The server's table of locks is full. All sessions share it, and each key takes two of its locks. " +
  'Give calls fewer keys, or raise max_locks_per_transaction.';

/**
 * Replaces the advice of a `LockBusyError` if the database ended the wait early: because of a deadlock, or because the row is newer than
 * the transaction's snapshot on MariaDB.
 */
export function explainDeadlock(error: LockBusyError): void {
  if (hasCode(error.cause, 1020)) {
    replaceAdvice(
      error,
      "The row to lock is newer than the transaction's snapshot, so MariaDB has rolled the transaction back. Begin it with READ COMMITTED.",
    );
  }
  if (!['40P01', 1213].some((code) => hasCode(error.cause, code))) return;
  replaceAdvice(
    error,
    'The database has found a deadlock, and ended this wait. Retry the whole transaction, but check first what it has done ' +
      'outside the database, such as a payment. ' +
      `If calls take their keys in opposite orders, ${LOCK_ALL_KEYS_ADVICE}.`,
  );
}

export function hasCode(error: unknown, code: number | string): boolean {
  return codesOf(error).includes(String(code));
}

/**
 * An error that MySQL 8.4 and later can send for an unknown user. To hide which users exist, MySQL gives an unknown user a random login
 * plugin, and one of those plugins is switched off.
 */
const PLUGIN_NOT_LOADED = 1524;

/**
 * The error of mysql2 on a connection without TLS, when MySQL doesn't have the password in its cache. A wrong password gives this error,
 * too.
 */
export const NO_PUBLIC_KEY = 'PUBLIC_KEY_RETRIEVAL_NOT_ALLOWED';

/** The codes of PostgreSQL, then those of MySQL and MariaDB, for a wrong database, user or password. */
const REFUSED_LOGIN = [
  '3D000',
  '28000',
  '28P01',
  1044,
  1045,
  1049,
  1102,
  1130,
  1698,
  PLUGIN_NOT_LOADED,
  NO_PUBLIC_KEY,
];

/**
 * Recognizes by their message the login errors that have no code of their own. PgBouncer uses one code for all its errors, and the pg
 * driver has no code for a missing password.
 */
const REFUSED_LOGIN_TEXT = /no such (database|user)|authentication failed|client password must be/;

/** Whether the server runs, but lacks the database or refuses the user. */
export function isRefusedLogin(error: unknown): boolean {
  // PostgreSQL uses the code 42501 for every missing privilege. Only a missing CONNECT privilege is also FATAL.
  const mayNotConnect = wrappedErrorsOf(error).some(
    ({ code, severity }) => code === '42501' && severity === 'FATAL',
  );
  return (
    mayNotConnect ||
    REFUSED_LOGIN.some((code) => hasCode(error, code)) ||
    REFUSED_LOGIN_TEXT.test(errorText(error))
  );
}

/** Whether the database account is locked, by the error codes of MySQL and MariaDB. */
export function isAccountLocked(error: unknown): boolean {
  return hasCode(error, 3118) || hasCode(error, 4151);
}

/**
 * The advice for a write that PostgreSQL's row-level security has rejected, or undefined for any other error. That error has the same code
 * as a missing privilege, so it is recognized by its field `routine`, or by its message, because Prisma drops that field.
 */
export function adviceOnRowSecurity(error: unknown, table = 'distributed_lock'): string | undefined {
  const isRefused = wrappedErrorsOf(error).some(
    ({ routine, message }) =>
      routine === 'ExecWithCheckOptions' || String(message).includes('row-level security'),
  );
  if (!isRefused || !isDenied(error)) return undefined;
  return `Disable row-level security on the table ${table}, or give the active role a policy for all its rows.`;
}

/**
 * Whether the user or role lacks a privilege on a table or routine. MySQL and MariaDB may send the same error if the table or routine
 * doesn't exist.
 */
export function isDenied(error: unknown): boolean {
  return ['42501', 1142, 1143, 1370].some((code) => hasCode(error, code));
}

/**
 * Whether PostgreSQL has denied `pg_terminate_backend()`. That error has the same code as a missing privilege on a table, so its field
 * `routine` is checked too.
 */
export function mayNotEndSession(error: unknown): boolean {
  return isDenied(error) && wrappedErrorsOf(error).some(({ routine }) => routine === 'pg_terminate_backend');
}

/**
 * The error code of a rejected login. The server also sends it to a connection without TLS: for a user with `REQUIRE SSL`, and on some
 * MariaDB versions for `require_secure_transport`.
 */
export const ACCESS_DENIED = 1045;

/** Whether the server has rejected a connection because it requires TLS. MySQL has an error code for that, and PgBouncer only a message. */
export function requiresTls(error: unknown): boolean {
  return hasCode(error, 3159) || /\bSSL required/.test(errorText(error));
}

/**
 * The error code of MySQL and MariaDB for every exceeded limit of a user account. All of those limits count per hour, except
 * `max_user_connections`.
 */
const USER_LIMIT = 1226;

export function isOverHourlyLimit(error: unknown): boolean {
  return hasCode(error, USER_LIMIT) && !errorText(error).includes('max_user_connections');
}

/** Whether the server, or its limit for this user, allows no further connection. */
export function isServerFull(error: unknown): boolean {
  if (isOverHourlyLimit(error)) return false;
  return (
    ['53300', 1040, 1203, USER_LIMIT].some((code) => hasCode(error, code)) ||
    /no more connections allowed/.test(errorText(error))
  );
}

/**
 * Whether the database server itself has sent the error, as a server does that is still starting. Such an error proves that the server's
 * address is right.
 */
export function isServerResponse(error: unknown): boolean {
  return wrappedErrorsOf(error).some((each) => isPostgresError(each) || each['sqlMessage'] !== undefined);
}

/** Whether this very error is a response of PostgreSQL. Prisma 8 gives its own errors a `severity` too, but a code such as `DRIVER.…`. */
export function isPostgresError({ severity, code }: Readonly<Record<string, unknown>>): boolean {
  return severity !== undefined && !String(code).includes('.');
}

function codesOf(error: unknown): readonly string[] {
  return wrappedErrorsOf(error).flatMap(({ originalCode, errno, code }) =>
    [originalCode, errno, code].map(String),
  );
}

/**
 * An error and all errors that are wrapped inside it. Drizzle has the driver's error in `cause`, Prisma in `meta`, and Sequelize in
 * `original`.
 */
export function wrappedErrorsOf(error: unknown, depth = 0): readonly Readonly<Record<string, unknown>>[] {
  if (typeof error !== 'object' || error === null || depth > MAX_WRAPPERS) return [];
  const own = unwrapDriverError(error);
  const { cause, meta, driverAdapterError, original } = own;
  return [own, ...wrappedErrorsOf(meta ?? driverAdapterError ?? original ?? cause, depth + 1)];
}

const MAX_WRAPPERS = 4;

/** The driver's error, which TypeORM may have wrapped. */
export function unwrapDriverError(error: unknown): Readonly<Record<string, unknown>> {
  const { driverError } = (error ?? {}) as { readonly driverError?: unknown };
  return driverError === undefined
    ? ((error ?? {}) as Record<string, unknown>)
    : unwrapDriverError(driverError);
}

/**
 * The message of a driver's error, or else its code or name. The message is empty in the `AggregateError` that Node throws when all
 * addresses of a host have failed.
 */
export function errorText(error: unknown): string {
  if (!(error instanceof Error)) return String(error);
  const { code } = unwrapDriverError(error);
  return error.message || (typeof code === 'string' && code) || error.name;
}
