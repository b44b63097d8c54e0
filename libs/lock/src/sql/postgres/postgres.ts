/** PostgreSQL as a `SqlDatabase`: its error codes, the statement that writes a fence, and helpers for its SQL. */
import type { Fence } from '../fence.js';
import { asciiName, isAscii, type LockTable } from '../lock-table.js';
import type { SqlDatabase } from '../sql-database.js';

/** The database's clock in milliseconds. Not `now()`, which stands still while the transaction waits for the lock. */
export const NOW = '(extract(epoch FROM clock_timestamp()) * 1000)::bigint';

/** The error of each statement in a transaction in which one has failed. */
export const IN_FAILED_TRANSACTION = '25P02';

/** The schemas that have a lock table, if the connection's `search_path` leads to none. */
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
    // The text is no such value, a number is out of range, a character does not exist, or not in the database's encoding.
    value: ['22P02', '22003', '22021', '22P05'],
  },
  family: 'postgres',
  now: NOW,
  deleteUnlocked: ({ path }, condition) =>
    `DELETE FROM ${path} WHERE id IN (SELECT id FROM ${path} WHERE ${condition} FOR UPDATE SKIP LOCKED)`,
  // The transaction is older than its fence. One of another session with this number, as after a failover, is not.
  cancelQuery: ({ session, clock }) => `SELECT pg_cancel_backend(pid) FROM pg_stat_activity
    WHERE pid = ${Number(session)} AND extract(epoch FROM xact_start) * 1000 <= ${Number(clock) + 1}`,
  readsTheOld: false,
  beforeCommit: 'SELECT 1',
  quote: (name) => `"${name.replaceAll('"', '""')}"`,
  fence(table, fence, waitTime) {
    // The server computes the values before it waits for the row, and what it returns after that.
    const limit = limitWaiting(`'${milliseconds(waitTime)}'`);
    const write = writeFence(table, fence, `(SELECT ${NOW} FROM (SELECT ${limit}) limited)`);
    return `${write}, ${RESTORE_WAITING} AS restored, pg_backend_pid() AS session`;
  },
};

/** The comment that shows a connection's tag in the list of sessions. It stands before each of the lock's statements. */
export function tagComment(tag: string): string {
  return `/* session ${tag} */`;
}

/** The statement that writes a fence. It has no time limit, so the caller must limit its wait. */
export function writeFence({ path }: LockTable, { id, name, token }: Fence, now: string = NOW): string {
  return `INSERT INTO ${path} AS l (id, name, token, fenced_by, taken_at)
      VALUES ('${id}', ${storedName(name)}, ${token}, 'lease', ${now})
      ON CONFLICT (id) DO UPDATE SET token = greatest(l.token, excluded.token), taken_at = excluded.taken_at
      RETURNING token AS seen, fenced_by AS source, taken_at AS clock`;
}

/** Expressions that limit each wait for a lock, until {@link RESTORE_WAITING}. `limit`: SQL for milliseconds, as text. */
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
 * A text with any characters. Where the database can't store one, only this statement fails. In a {@link literal}, the server
 * would reject the whole message, and with it the savepoint that protects an open transaction.
 */
export function freeText(text: string): string {
  // Clients take some characters for parameters, such as `?` and `$`.
  if (/^[\w :.,=%'"-]*$/.test(text)) return literal(text);
  return `convert_from(decode('${Buffer.from(text).toString('hex')}', 'hex'), 'UTF8')`;
}

/** A lock's name, in characters that the database can store. */
export function storedName(name: string): string {
  if (isAscii(name)) return freeText(name);
  return `CASE getdatabaseencoding() WHEN 'UTF8' THEN ${freeText(name)} ELSE ${freeText(asciiName(name))} END`;
}
