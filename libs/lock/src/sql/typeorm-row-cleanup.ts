/**
 * Deletes the rows that `typeormLock()` has left in the lock table. That is needed after a switch to another strategy, whose fencing tokens
 * can't be compared with those of `typeormLock()`. Its calls would fail for every key that still has such a row.
 *
 * The deletion is safe while applications run:
 *
 * - **Fencing tokens keep rising.** `typeormLock()` takes its tokens from a sequence, and never reads the token in the row.
 * - **A holder that has lost its lock still can't commit.** Other strategies check their tokens only against their own rows, which are
 *   kept.
 * - **No lock is released.** A row is kept while it has a holder or a `holdAtLeast`, or marks a scheduled job's run as taken.
 * - **No statement waits for a row.** Each statement handles one page of rows, and commits by itself.
 */
import { resourceOf } from '../contracts/keys/lock-key.js';
import { storedForms } from '../contracts/keys/stored-key.js';
import { hasCode } from './database-errors.js';
import { asciiName, lockIdentity, type LockTable } from './lock-table.js';
import { literal as mysqlLiteral } from './mysql-family/mysql-family.js';
import { literal as postgresLiteral } from './postgres/postgres.js';
import { keyOfTable } from './postgres/postgres-routines.js';
import type { SqlDatabase } from './sql-database.js';

/** Runs one statement, and commits it. `count` is the number of rows that it changed. */
export type RunStatement = (statement: string) => Promise<{
  readonly rows: readonly Readonly<Record<string, unknown>>[];
  readonly count: number;
}>;

/**
 * Limits the cleanup to one key, or to one resource such as `stock` for the keys `stock:…`. If both are absent, all rows of `typeormLock()`
 * are included.
 */
export interface RowChoice {
  readonly key?: string | undefined;
  readonly resource?: string | undefined;
}

/** How many rows were not deleted, for each reason. */
export interface RowsLeft {
  /** The number of rows that were kept because a running call of `typeormLock()` holds their lock. */
  locked: number;
  /** The number of rows that were kept because their `holdAtLeast` has not ended. */
  heldAtLeast: number;
  /**
   * The number of rows that were kept because they mark one run of a scheduled job as taken. Their keys begin with `@tick:`. Keeping them
   * does no harm after a switch to another strategy, because no fencing token is ever written for such a key.
   */
  ticks: number;
}

interface Row {
  readonly id: string;
  /** The lock's name. Undefined if the row doesn't belong to `typeormLock()`. */
  readonly name: string | undefined;
  /** Milliseconds until the lock's `holdAtLeast` ends. */
  readonly rest: number;
}

/**
 * The most rows that one statement handles. This keeps the statement below 16 KB. After a longer statement, RDS Proxy stops sharing the
 * connection with other clients.
 */
const ROWS_PER_PAGE = 200;

/**
 * The SQL condition for the rows of `typeormLock()`, whose tokens can't be compared with those of other strategies. On MySQL and MariaDB,
 * `typeormLock()` leaves a row for every key that it has locked. On PostgreSQL, it leaves one for each key with `holdAtLeast`.
 */
const IS_TYPEORMS = "fenced_by = 'sequence'";

/** The error codes for an unknown column: first PostgreSQL's, then that of MySQL and MariaDB. */
const NO_SUCH_COLUMN = [42703, 1054];

/**
 * Counts and deletes the rows of `typeormLock()` in one lock table. It needs a connection of its own, because it changes settings of the
 * session.
 */
export class TypeormRows {
  /** How many rows {@link clear} has deleted. Like `left` and `longestHold`, this is also valid after `clear` has failed midway. */
  deleted = 0;
  readonly left: RowsLeft = { locked: 0, heldAtLeast: 0, ticks: 0 };
  /** Milliseconds until the last `holdAtLeast` ends. */
  longestHold = 0;
  private heldUntil = 'held_until';

  constructor(
    private readonly sql: SqlDatabase,
    private readonly table: LockTable,
    private readonly choice: RowChoice,
    private readonly run: RunStatement,
  ) {}

  /** Checks the table and sets up the session. Call this before the other methods. It fails if the table is missing or may not be read. */
  async prepare(): Promise<void> {
    const { sql, table, run } = this;
    await run(`SELECT held_until FROM ${table.path} WHERE 1 = 0`).catch((error: unknown) => {
      if (!NO_SUCH_COLUMN.some((code) => hasCode(error, code))) throw error;
      // A table that was created only for `clsTransactions()` may lack the column `held_until`. The statements then use 0 in its place.
      this.heldUntil = '0';
    });
    if (sql.family === 'postgres') return;
    // Switches to the lock table's database, because MySQL and MariaDB reject a DELETE with a table alias if the session has no current
    // database.
    if (table.schema !== undefined) await run(`USE ${sql.quote(table.schema)}`);
    // The first holder of a key may have inserted the key's row in a transaction that is still open. READ UNCOMMITTED sees that row, and
    // takes no gap locks.
    await run('SET SESSION TRANSACTION ISOLATION LEVEL READ UNCOMMITTED');
  }

  async count(): Promise<number> {
    let found = 0;
    for await (const rows of this.pages()) found += rows.length;
    return found;
  }

  async clear(): Promise<void> {
    const { sql, table } = this;
    const isUnused = `${IS_TYPEORMS} AND ${this.heldUntil} <= ${sql.now}${sql.family === 'postgres' ? ` AND ${hasNoHolder(table)}` : ''}`;
    for await (const rows of this.pages()) {
      const chosen = `id IN (${rows.map(({ id }) => this.literal(id)).join()})`;
      // Deletes the page's unused rows. This locks each row for a moment, so a call with `waitTime: 0` for one of those keys may fail as
      // busy.
      const { count } = await this.run(sql.deleteUnlocked(table, `${chosen} AND ${isUnused}`));
      this.deleted += count;
      if (count === rows.length) continue;
      for (const row of await this.read(`${chosen} AND ${IS_TYPEORMS}`)) {
        // Counts why this row was not deleted: it has a holder, or a `holdAtLeast`. The second argument says whether the `holdAtLeast` was
        // still running before the DELETE. Without it, a row whose `holdAtLeast` has just ended would be reported as having a holder.
        this.leave(
          row,
          rows.some(({ id, rest }) => id === row.id && rest > 0),
        );
      }
    }
  }

  private leave({ name, rest }: Row, wasHeld: boolean): void {
    if (name?.startsWith('@tick:')) this.left.ticks += 1;
    else if (rest <= 0 && !wasHeld) this.left.locked += 1;
    else {
      this.left.heldAtLeast += 1;
      this.longestHold = Math.max(this.longestHold, rest);
    }
  }

  /**
   * Reads the table page by page, and yields the rows of `typeormLock()` that match the chosen key or resource. Pages without a match are
   * skipped.
   */
  private async *pages(): AsyncGenerator<readonly Row[]> {
    const { key, resource } = this.choice;
    // The filter by resource, such as `stock` for the key `stock:42`, runs in JavaScript. In SQL, a collation might ignore case and
    // accents.
    const resources = resource === undefined ? undefined : [resource, asciiName(resource)];
    const isChosen = ({ name }: Row): boolean =>
      name !== undefined && (resources?.includes(resourceOf(name)) ?? true);
    let condition =
      key === undefined
        ? '1 = 1'
        : `id IN (${storedForms(key)
            .map((form) => `'${lockIdentity(form).id}'`)
            .join()})`;
    for (;;) {
      const rows = await this.read(condition);
      if (rows.some(isChosen)) yield rows.filter(isChosen);
      const last = rows[ROWS_PER_PAGE - 1];
      if (last === undefined) return;
      condition = `id > ${this.literal(last.id)}`;
    }
  }

  private async read(condition: string): Promise<readonly Row[]> {
    const { sql, table } = this;
    // The name is selected as hexadecimal UTF-8, so that the connection's character set can't change it.
    const hex =
      sql.family === 'postgres'
        ? "encode(convert_to(name, 'UTF8'), 'hex')"
        : 'HEX(CONVERT(name USING utf8mb4))';
    const { rows } = await this.run(`SELECT id, CASE WHEN ${IS_TYPEORMS} THEN ${hex} END AS hex,
      ${this.heldUntil} - ${sql.now} AS rest FROM ${table.path} WHERE ${condition} ORDER BY id LIMIT ${ROWS_PER_PAGE}`);
    return rows.map(({ id, hex, rest }) => ({
      id: String(id),
      name: typeof hex === 'string' ? Buffer.from(hex, 'hex').toString() : undefined,
      rest: Number(rest),
    }));
  }

  /** Quotes an id from the table for use in later SQL. Unusual ids are escaped, because any program may have written the table. */
  private literal(id: string): string {
    if (/^\w+$/.test(id)) return `'${id}'`;
    return this.sql.family === 'postgres' ? postgresLiteral(id) : mysqlLiteral(id);
  }
}

/**
 * An SQL condition for PostgreSQL that is true for a row of the lock table if no call holds its lock. A holder doesn't lock the row there,
 * but has an advisory lock, so the condition searches `pg_locks`.
 *
 * The advisory key is the first 64 bits of the row's id. Since version 3 of the lock table's schema, those bits are XORed with the table's
 * oid, so both forms are checked.
 */
function hasNoHolder(table: LockTable): string {
  const key = '(classid::bigint << 32 | objid::bigint)';
  return `left(id, 16) NOT IN (SELECT lpad(to_hex(unnest(ARRAY[${key}, ${keyOfTable(table, key)}])), 16, '0') FROM pg_locks
    WHERE locktype = 'advisory' AND objsubid = 1 AND database = (SELECT oid FROM pg_database WHERE datname = current_database()))`;
}
