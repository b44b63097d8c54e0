/** Classifies the errors of PostgreSQL, MariaDB and MySQL, also when an ORM has wrapped the driver's error. */
import { LOCK_ALL_KEYS_ADVICE, replaceAdvice, type LockBusyError } from '../contracts/lock-error.js';

/**
 * What an error of the database means for a lock. `busy`: another call held it for the whole wait time. `deadlock`: the
 * whole transaction may be tried again. `schema`: the lock table is missing, is another one, or may not be used.
 * `unsupported`: the server lacks a feature that the statement needs. `value`: the key's value doesn't fit the column. `unavailable`: all
 * else.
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

/** Whether PostgreSQL's table of locks is full. Other lacks of memory have the same code. A translated hint keeps the setting's name. */
export function isOutOfLocks(error: unknown): boolean {
  return wrappedErrorsOf(error).some(({ hint }) => String(hint).includes('max_locks_per_transaction'));
}

export const TOO_MANY_LOCKS_ADVICE: string =
  "The server's table of locks is full. All sessions share it, and each key takes two of its locks. " +
  'Give calls fewer keys, or raise max_locks_per_transaction.';

/**
 * Adds the cause to a `LockBusyError` if the database has ended the wait because of a deadlock or an old snapshot. The failure `deadlock`
 * includes both.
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
    'The database has found a deadlock, and ended this wait. Retry the whole transaction. ' +
      `If calls take their keys in opposite orders, ${LOCK_ALL_KEYS_ADVICE}.`,
  );
}

export function hasCode(error: unknown, code: number | string): boolean {
  return codesOf(error).includes(String(code));
}

/** To hide which users exist, MySQL gives an unknown one a random login plugin. Since 8.4, one of those plugins is switched off. */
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

/** PgBouncer has one code for all its errors, and pg has none for a missing password. */
const REFUSED_LOGIN_TEXT = /no such (database|user)|authentication failed|client password must be/;

/** Whether the server runs, but lacks the database or refuses the user. */
export function isRefusedLogin(error: unknown): boolean {
  // PostgreSQL has one code for all missing rights. Only that to connect ends the session.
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
 * The advice for a write that row-level security has rejected, or else undefined. That error has the same code as a missing privilege, and
 * Prisma drops its `routine`.
 */
export function adviceOnRowSecurity(error: unknown, table = 'distributed_lock'): string | undefined {
  const isRefused = wrappedErrorsOf(error).some(
    ({ routine, message }) =>
      routine === 'ExecWithCheckOptions' || String(message).includes('row-level security'),
  );
  if (!isRefused || !isDenied(error)) return undefined;
  return `Disable row-level security on the table ${table}, or give the active role a policy for all its rows.`;
}

/** Whether the user or role lacks a right on a table or routine. MySQL and MariaDB say the same if that is missing. */
export function isDenied(error: unknown): boolean {
  return ['42501', 1142, 1143, 1370].some((code) => hasCode(error, code));
}

/** Whether PostgreSQL has refused to end another session. That has the code of a missing right on a table. */
export function mayNotEndSession(error: unknown): boolean {
  return isDenied(error) && wrappedErrorsOf(error).some(({ routine }) => routine === 'pg_terminate_backend');
}

/**
 * The error code of a rejected login. The server also sends it to a connection without TLS: for a user with `REQUIRE SSL`, and on some
 * MariaDB versions for `require_secure_transport`.
 */
export const ACCESS_DENIED = 1045;

/** Whether the server says that it takes only encrypted connections: MySQL by a code, PgBouncer in words. */
export function requiresTls(error: unknown): boolean {
  return hasCode(error, 3159) || /\bSSL required/.test(errorText(error));
}

/** MySQL and MariaDB have one code for all limits of a user. All but one count per hour. */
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

/** Whether the server itself has sent the error, as one that is starting does. Its address is right then. */
export function isServerResponse(error: unknown): boolean {
  return wrappedErrorsOf(error).some(({ severity, sqlMessage }) => (severity ?? sqlMessage) !== undefined);
}

function codesOf(error: unknown): readonly string[] {
  return wrappedErrorsOf(error).flatMap(({ originalCode, errno, code }) =>
    [originalCode, errno, code].map(String),
  );
}

/** An error and those inside it: Drizzle has the driver's error in `cause`, Prisma in `meta`, and Sequelize in `original`. */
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

/** The text of a driver's error. Some have no message, such as those of several addresses. */
export function errorText(error: unknown): string {
  if (!(error instanceof Error)) return String(error);
  const { code } = unwrapDriverError(error);
  return error.message || (typeof code === 'string' && code) || error.name;
}
