/** PostgreSQL as a `SqlDatabase`: its error codes, the statement that stores a fencing token, and helpers for its SQL. */
import type { Fence } from '../fence.js';
import { asciiName, isAscii, type LockTable } from '../lock-table.js';
import type { SqlDatabase } from '../sql-database.js';

/** The database's clock in milliseconds. Not `now()`, which stands still while the transaction waits for the lock. */
export const NOW = '(extract(epoch FROM clock_timestamp()) * 1000)::bigint';

/** The error code with which PostgreSQL rejects every further statement of a transaction after one statement has failed. */
export const IN_FAILED_TRANSACTION = '25P02';

/** A query for the schemas that have a lock table. It returns rows only if the connection's `search_path` finds no lock table. */
export const FIND_LOCK_TABLE = `SELECT quote_ident(schemaname) AS name FROM pg_catalog.pg_tables
  WHERE tablename = 'distributed_lock' AND to_regclass('distributed_lock') IS NULL ORDER BY 1`;

/** The codes of the errors after which the server ends the session. */
export const SESSION_ENDED = /^(?:57P|25P0[34])/;

/** Whether the server ends the session after an error. The severity alone won't do, because `lc_messages` translates it. */
export function isSessionEnd(severity: unknown, code: unknown): boolean {
  return severity === 'FATAL' || severity === 'PANIC' || SESSION_ENDED.test(String(code));
}

export const POSTGRES: SqlDatabase = {
  name: 'PostgreSQL',
  id: 'postgres',
  // https://www.postgresql.org/docs/current/errcodes-appendix.html
  failures: {
    busy: ['55P03', '57014'], // `lock_timeout` is over, or the user's `statement_timeout`
    deadlock: ['40P01'],
    unsupported: ['42601'], // a syntax error: the server is too old, or another one that speaks the same protocol
    schema: ['42883', '42P01', '42809', '42703', '42501', '3F000'], // no function, table, sequence, column, right or schema
    // A value in the key doesn't fit its column: wrong format, number out of range, invalid character, or one that the encoding lacks.
    value: ['22P02', '22003', '22021', '22P05'],
  },
  family: 'postgres',
  now: NOW,
  deleteUnlocked: ({ path }, condition) =>
    `DELETE FROM ${path} WHERE id IN (SELECT id FROM ${path} WHERE ${condition} FOR UPDATE SKIP LOCKED)`,
  // The query is cancelled only if the session's transaction began before the fencing token was written (`clock`). That spares a later
  // transaction, and an unrelated session that has the same process id after a failover.
  cancelQuery: ({ session, clock }) => `SELECT pg_cancel_backend(pid) FROM pg_stat_activity
    WHERE pid = ${Number(session)} AND extract(epoch FROM xact_start) * 1000 <= ${Number(clock) + 1}`,
  readsTheOld: false,
  beforeCommit: 'SELECT 1',
  quote: (name) => `"${name.replaceAll('"', '""')}"`,
  fence(table, fence, waitTime) {
    // One statement limits its own wait for the row. The server evaluates VALUES before it waits, so `lock_timeout` is set there. It
    // evaluates RETURNING after the wait, so the previous timeout is restored there.
    const limit = limitWaiting(`'${milliseconds(waitTime)}'`);
    const write = writeFence(table, fence, `(SELECT ${NOW} FROM (SELECT ${limit}) limited)`);
    return `${write}, ${RESTORE_WAITING} AS restored, pg_backend_pid() AS session`;
  },
};

/**
 * An SQL comment with a connection's random id (`tag`). It is put before each statement for a lock, so that other connections can find the
 * session in `pg_stat_activity`.
 */
export function tagComment(tag: string): string {
  return `/* session ${tag} */`;
}

/**
 * The statement that stores a fencing token in the lock table, and returns the key's highest token. It has no time limit, so the caller
 * must limit its wait for the row.
 */
export function writeFence({ path }: LockTable, { id, name, token }: Fence, now: string = NOW): string {
  return `INSERT INTO ${path} AS l (id, name, token, fenced_by, taken_at)
      VALUES ('${id}', ${storedName(name)}, ${token}, 'lease', ${now})
      ON CONFLICT (id) DO UPDATE SET token = greatest(l.token, excluded.token), taken_at = excluded.taken_at
      RETURNING token AS seen, fenced_by AS source, taken_at AS clock`;
}

/**
 * SQL expressions that save the current `lock_timeout` and set a new one, until {@link RESTORE_WAITING} restores it.
 *
 * @param limit - an SQL expression of type text, with the timeout in milliseconds
 */
export function limitWaiting(limit: string): string {
  return `set_config('distributed_lock.timeout', current_setting('lock_timeout'), true), set_config('lock_timeout', ${limit}, true)`;
}

export const RESTORE_WAITING =
  "set_config('lock_timeout', current_setting('distributed_lock.timeout'), true)";

/** A duration as the value of a timeout setting. For PostgreSQL, 0 means "for ever", and more than 31 bits is an error. */
export function milliseconds(duration: number): number {
  return duration === Infinity ? 0 : Math.min(Math.max(1, Math.ceil(duration)), 2 ** 31 - 1);
}

/** Quotes a text as `quote_literal` does, so it is right whatever `standard_conforming_strings` says. */
export function literal(text: string): string {
  const quoted = `'${text.replaceAll("'", "''").replaceAll('\\', '\\\\')}'`;
  return text.includes('\\') ? `E${quoted}` : quoted;
}

/**
 * An SQL expression for a string with any characters. If the database's encoding lacks one of them, only the statement with this expression
 * fails. With a plain {@link literal}, the server would reject all statements that were sent together, including the SAVEPOINT that
 * protects an open transaction.
 */
export function freeText(text: string): string {
  // Only strings of harmless characters are written as plain literals. Some ORMs would take a `?` or `$` for a parameter, even inside
  // quotes.
  if (/^[\w :.,=%'"-]*$/.test(text)) return literal(text);
  return `convert_from(decode('${Buffer.from(text).toString('hex')}', 'hex'), 'UTF8')`;
}

/** An SQL expression for a lock's name. Non-ASCII characters are percent-encoded unless the database's encoding is UTF8. */
export function storedName(name: string): string {
  if (isAscii(name)) return freeText(name);
  return `CASE getdatabaseencoding() WHEN 'UTF8' THEN ${freeText(name)} ELSE ${freeText(asciiName(name))} END`;
}
