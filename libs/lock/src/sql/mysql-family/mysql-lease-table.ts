/** The statements for the lease table of `sqlLock()` on MySQL and MariaDB. */
import { NOW, quote } from './mysql-family.js';
import { accountOf } from './mysql-family-schema.js';
import { LeaseTable, listOf, type RowTake } from '../lease-table.js';
import { overwritingNotices } from '../notice-rows.js';

/** A query for the database in which the lease table belongs, which is the connection's current database. */
export const FIND_MYSQL_SCHEMA = 'SELECT DATABASE() AS home';

/**
 * An SQL expression that makes a statement fail on a `read_only` server, with the error {@link OUT_OF_RANGE}. `~0` is the largest integer,
 * so adding 1 overflows. On a writable server the value stays `~0`, which changes nothing in an AND or `&`.
 *
 * The check is needed because `read_only` doesn't stop an administrator's account. Such an account could take locks on a replica, where
 * they would exclude no other process. `read_only` can't change while a statement writes, so the check is reliable.
 *
 * `drivers/mysql2.ts` searches statements for this exact text. A lock's key can never contain the text, because quotes in keys are encoded.
 */
export const IS_WRITABLE = "~0 + @@global.read_only /* 'is writable' */";

export const OUT_OF_RANGE = 1690;

/**
 * The frequent statements check for a read-only server themselves ({@link IS_WRITABLE}), which is faster than
 * a separate query.
 */
export class MysqlLeaseTable extends LeaseTable {
  protected readonly now = NOW;
  protected readonly unlessPresent: string = 'ON DUPLICATE KEY UPDATE id = id';
  protected readonly overwritingNotices: string = overwritingNotices('mysql');

  constructor(schema?: string) {
    super(schema, quote);
  }

  /**
   * Creates the lease table if it is missing. Its text columns use the collation `ascii_bin` instead of a binary type. Searching for keys
   * needs `lower()`, which has no effect on a binary column.
   */
  create(): string {
    return `CREATE TABLE IF NOT EXISTS ${this.path} ${this.definition('COLLATE ascii_bin')} ENGINE = InnoDB`;
  }

  grant(user: string): readonly string[] {
    return [`GRANT SELECT, INSERT, UPDATE, DELETE ON ${this.path} TO ${accountOf(user)}`];
  }

  /**
   * A statement that takes those of these locks that are free. It returns no rows. For a single lock, the statement's insert id is the
   * fencing token, or 0 if the lock was not free.
   *
   * The order of the assignments matters, because each one sees the values of those before it. `VALUES()` is deprecated in MySQL, but
   * MariaDB has no replacement.
   */
  take(takes: readonly RowTake[]): string {
    const isOwn = 'owner = VALUES(owner)';
    const isFree =
      'expires_at <= VALUES(taken_at) AND (next_until <= VALUES(taken_at) OR next_owner = VALUES(owner))';
    const token = `LAST_INSERT_ID(taken_at * 1000 & ${IS_WRITABLE})`;
    return `INSERT INTO ${this.path} ${this.newRows(takes, 'taken_at', token)} ON DUPLICATE KEY UPDATE
      token = GREATEST(token, LAST_INSERT_ID(IF(${isOwn}, token, IF(${isFree}, GREATEST(${this.tokenAfter('token')}, VALUES(token)), 0)))),
      owner = IF(${isFree}, VALUES(owner), owner),
      taken_at = IF(${isOwn}, VALUES(taken_at), taken_at),
      expires_at = IF(${isOwn}, GREATEST(expires_at, VALUES(expires_at)), expires_at),
      next_until = IF(${isOwn}, 0, next_until)`;
  }

  protected change(ids: readonly string[], condition: string, assignments?: string): string {
    const action =
      assignments === undefined ? `DELETE FROM ${this.path}` : `UPDATE ${this.path} SET ${assignments}`;
    return `${action} WHERE id IN (${listOf(ids)}) AND ${condition} AND ${IS_WRITABLE}`;
  }
}
