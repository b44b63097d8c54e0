/** The SQL that MariaDB and MySQL have in common. */
import type { Fence } from '../fence.js';
import { asciiName, isAscii, type LockIdentity, type LockTable, MAX_NAME_LENGTH } from '../lock-table.js';

export const LOCK_WAIT_TIMEOUT = 1205; // on MariaDB also NOWAIT
export const DEADLOCK = 1213;
export const OLD_SNAPSHOT = 1020;
const LOCK_TABLE_FULL = 1206;
/** After these errors the server has rolled back the whole transaction, and stores each later write by itself. */
export const ENDS_TRANSACTION: readonly number[] = [DEADLOCK, OLD_SNAPSHOT, LOCK_TABLE_FULL];
export const QUERY_KILLED = 1317;
/** MySQL sends it before it closes the connection, so it can look like the response to a statement. */
export const IDLE_TOO_LONG = 4031;

export const ENDED_EARLY =
  'A deadlock or DDL ended the transaction, and later writes of the method are stored. Let failed queries fail.';

export const MICROSECONDS = "TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6))";

/** The database's clock in milliseconds, at the begin of the statement that reads it. */
export const NOW = `(${MICROSECONDS} DIV 1000)`;

/** The largest value that the server accepts for a timeout. */
export const MAX_WAIT_SECONDS = 31_536_000;

/** The time that a statement may need even for a free lock. A shorter limit would report a free lock as busy. */
export const MIN_WAIT_MS = 50;

export function seconds(duration: number): number {
  return Math.min(Math.max(1, Math.ceil(duration / 1_000)), MAX_WAIT_SECONDS);
}

/**
 * Writes a text in hexadecimal digits, which every mode of the server reads alike. It takes the collation of the value
 * beside it.
 */
export function literal(text: string): string {
  return text === '' ? "''" : `_utf8mb4 x'${Buffer.from(text).toString('hex')}'`;
}

/** A lock's name, as far as its column holds it. A transformer can make the name of a mapped row longer than its key. */
export function storedName({ name }: LockIdentity): string {
  return literal(name.slice(0, MAX_NAME_LENGTH));
}

export function quote(name: string): string {
  return `\`${name.replaceAll('`', '``')}\``;
}

/** The named lock that shows a connection's tag. A transaction takes it at its begin, and releases it at its end. */
export function tagLock(tag = ''): string {
  return `'distributed_lock session ${tag}'`;
}

/** Tells servers apart, because each of them numbers its sessions from 1. */
const SERVER = "CRC32(CONCAT_WS(' ', @@hostname, @@port, @@server_id))";

/** The columns that {@link cancelQuery} reads. */
export const OWN_SESSION = `CONNECTION_ID() AS session, ${SERVER} AS server`;

export function cancelQuery(
  { session, server }: Readonly<Record<string, unknown>>,
  deadline: number,
): string {
  return `KILL QUERY IF(${SERVER} = ${Number(server)} AND ${NOW} <= ${deadline}, ${Number(session)}, 0)`;
}

/** Stores a token unless a higher one is stored. */
export function upsertFence({ path }: LockTable, { id, name, token }: Fence): string {
  // A table that an ORM has made has the character set of its database.
  const stored = isAscii(name)
    ? literal(name)
    : `IF(CHARSET(name) = 'utf8mb4', ${literal(name)}, ${literal(asciiName(name))})`;
  return `INSERT INTO ${path} (id, name, token, fenced_by, taken_at)
      VALUES ('${id}', ${stored}, ${token}, 'lease', ${NOW})
      ON DUPLICATE KEY UPDATE token = GREATEST(token, ${token}), taken_at = ${NOW}`;
}

/**
 * The limit makes the server read the inner query first. The indexes are forced, because it would scan a small table, and wait
 * for the rows of holders.
 */
export function deleteUnlocked({ path }: LockTable, condition: string): string {
  const free = `SELECT id FROM ${path} FORCE INDEX (PRIMARY) WHERE ${condition} LIMIT 1000000 FOR UPDATE SKIP LOCKED`;
  return `DELETE l FROM (${free}) free STRAIGHT_JOIN ${path} l FORCE INDEX (PRIMARY) ON l.id = free.id`;
}

/** Locks a lock's row, and creates it if it is missing. Unlike a SELECT, it locks no gap then. `id` and `name` are SQL. */
export function upsertLock({ path }: LockTable, id: string, name: string, comment: string): string {
  return `INSERT INTO ${path} (id, name, token, fenced_by, taken_at)
      VALUES (${id}, ${name}, 0, 'sequence', ${NOW}) ON DUPLICATE KEY UPDATE ${comment} id = id`;
}

/** Returns a function that tells how many of these milliseconds are left. */
export function countdown(duration: number): () => number {
  const end = performance.now() + duration;
  return () => Math.max(0, end - performance.now());
}
