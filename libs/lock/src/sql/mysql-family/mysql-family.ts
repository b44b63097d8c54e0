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
/**
 * The error that MySQL sends before it closes a connection that was idle for too long. It can look like the response to the next statement.
 */
export const IDLE_TOO_LONG = 4031;

export const ENDED_EARLY =
  'A deadlock or DDL ended the transaction, and later writes of the method are stored. Let failed queries fail.';

export const MICROSECONDS = "TIMESTAMPDIFF(MICROSECOND, '1970-01-01', UTC_TIMESTAMP(6))";

/** An SQL expression for the database's clock, in milliseconds since 1970. It gives the time at which the statement began. */
export const NOW = `(${MICROSECONDS} DIV 1000)`;

/** The largest value that the server accepts for a timeout. */
export const MAX_WAIT_SECONDS = 31_536_000;

/**
 * The shortest time limit for a statement that takes a lock. The statement may need this long even for a free lock, so a shorter limit
 * would report a free lock as busy.
 */
export const MIN_WAIT_MS = 50;

export function seconds(duration: number): number {
  return Math.min(Math.max(1, Math.ceil(duration / 1_000)), MAX_WAIT_SECONDS);
}

/**
 * An SQL literal for a string, written in hexadecimal so that it means the same in every `sql_mode`. In a comparison, it takes the
 * collation of the other operand.
 */
export function literal(text: string): string {
  return text === '' ? "''" : `_utf8mb4 x'${Buffer.from(text).toString('hex')}'`;
}

/**
 * An SQL literal of a lock's name, cut to the length of the column `name`. The name can be longer than a key may be, if the key belongs to
 * an entity whose column has a TypeORM transformer.
 */
export function storedName({ name }: LockIdentity): string {
  return literal(name.slice(0, MAX_NAME_LENGTH));
}

export function quote(name: string): string {
  return `\`${name.replaceAll('`', '``')}\``;
}

/**
 * The name of a `GET_LOCK` lock by which other connections find a connection's session. It contains the connection's random id (`tag`). A
 * transaction takes this named lock when it begins, and releases it when it ends.
 */
export function tagLock(tag = ''): string {
  return `'distributed_lock session ${tag}'`;
}

/**
 * An SQL expression that identifies the server. A session id alone is ambiguous after a failover, because each server numbers its sessions
 * from 1.
 */
const SERVER = "CRC32(CONCAT_WS(' ', @@hostname, @@port, @@server_id))";

/**
 * The columns of a SELECT that identify the current session and its server, so that {@link cancelQuery} can later cancel that session's
 * query.
 */
export const OWN_SESSION = `CONNECTION_ID() AS session, ${SERVER} AS server`;

export function cancelQuery(
  { session, server }: Readonly<Record<string, unknown>>,
  deadline: number,
): string {
  return `KILL QUERY IF(${SERVER} = ${Number(server)} AND ${NOW} <= ${deadline}, ${Number(session)}, 0)`;
}

/** A statement that stores a fencing token in its key's row, unless a higher token is stored. */
export function upsertFence({ path }: LockTable, { id, name, token }: Fence): string {
  // A name with non-ASCII characters is percent-encoded unless the column is utf8mb4. A table that an ORM has created has its database's
  // default character set, which may lack those characters.
  const stored = isAscii(name)
    ? literal(name)
    : `IF(CHARSET(name) = 'utf8mb4', ${literal(name)}, ${literal(asciiName(name))})`;
  return `INSERT INTO ${path} (id, name, token, fenced_by, taken_at)
      VALUES ('${id}', ${stored}, ${token}, 'lease', ${NOW})
      ON DUPLICATE KEY UPDATE token = GREATEST(token, ${token}), taken_at = ${NOW}`;
}

/**
 * A statement that deletes the matching rows of the lock table, and skips locked rows. The LIMIT makes the server run the inner query
 * first. The primary key is forced, because the server would scan a small table completely, and so wait for the rows that holders have
 * locked.
 */
export function deleteUnlocked({ path }: LockTable, condition: string): string {
  const free = `SELECT id FROM ${path} FORCE INDEX (PRIMARY) WHERE ${condition} LIMIT 1000000 FOR UPDATE SKIP LOCKED`;
  return `DELETE l FROM (${free}) free STRAIGHT_JOIN ${path} l FORCE INDEX (PRIMARY) ON l.id = free.id`;
}

/**
 * A statement that locks a key's row in the lock table, and inserts the row if it is missing. Unlike `SELECT … FOR UPDATE`, it takes no gap
 * lock for a missing row. `id` and `name` are SQL expressions.
 */
export function upsertLock({ path }: LockTable, id: string, name: string, comment: string): string {
  return `INSERT INTO ${path} (id, name, token, fenced_by, taken_at)
      VALUES (${id}, ${name}, 0, 'sequence', ${NOW}) ON DUPLICATE KEY UPDATE ${comment} id = id`;
}

/** Returns a function that tells how many of these milliseconds are left. */
export function countdown(duration: number): () => number {
  const end = performance.now() + duration;
  return () => Math.max(0, end - performance.now());
}
