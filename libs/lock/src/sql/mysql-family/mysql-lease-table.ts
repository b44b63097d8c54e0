/** The statements for the lease table of `sqlLock()` on MySQL and MariaDB. */
import { NOW, quote } from './mysql-family.js';
import { accountOf } from './mysql-family-schema.js';
import { LeaseTable, listOf, type RowTake } from '../lease-table.js';
import { overwritingNotices } from '../notice-rows.js';

/** Returns the `home` of the table: the connection's database. */
export const FIND_MYSQL_SCHEMA = 'SELECT DATABASE() AS home';

/**
 * A SQL expression that has all bits set, or fails with {@link OUT_OF_RANGE} under `read_only`. That setting doesn't stop an
 * administrator's account, whose locks on a replica or a former primary would exclude no other process. The setting can't change while a
 * statement writes.
 *
 * The driver looks for this text. No value can contain it, because the tables encode quotes.
 */
export const IS_WRITABLE = "~0 + @@global.read_only /* 'is writable' */";

export const OUT_OF_RANGE = 1690;

/** The frequent statements contain {@link IS_WRITABLE}, which is faster than a check beside them. */
export class MysqlLeaseTable extends LeaseTable {
  protected readonly now = NOW;
  protected readonly unlessPresent: string = 'ON DUPLICATE KEY UPDATE id = id';
  protected readonly overwritingNotices: string = overwritingNotices('mysql');

  constructor(schema?: string) {
    super(schema, quote);
  }

  /** `lower()` works with this collation, unlike with binary columns. */
  create(): string {
    return `CREATE TABLE IF NOT EXISTS ${this.path} ${this.definition('COLLATE ascii_bin')} ENGINE = InnoDB`;
  }

  grant(user: string): readonly string[] {
    return [`GRANT SELECT, INSERT, UPDATE, DELETE ON ${this.path} TO ${accountOf(user)}`];
  }

  /**
   * Returns no rows. For a single take, the statement's insert id is the token, or 0 if the lock was not free. Each assignment sees
   * those before it. `VALUES()` is deprecated in MySQL, but MariaDB has nothing else.
   */
  take(takes: readonly RowTake[]): string {
    const isOwn = 'owner = VALUES(owner)';
    const isFree =
      'expires_at <= VALUES(taken_at) AND (next_until <= VALUES(taken_at) OR next_owner = VALUES(owner))';
    const token = `LAST_INSERT_ID(taken_at * 1000 & ${IS_WRITABLE})`;
    return `INSERT INTO ${this.path} ${this.newRows(takes, 'taken_at', token)} ON DUPLICATE KEY UPDATE
      token = GREATEST(token, LAST_INSERT_ID(IF(${isOwn}, token, IF(${isFree}, GREATEST(token + 1, VALUES(token)), 0)))),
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
