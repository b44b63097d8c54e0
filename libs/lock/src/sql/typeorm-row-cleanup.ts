/**
 * Deletes the rows that `typeormLock()` has left in the lock table, because `checkFence` throws for their keys under any other strategy.
 *
 * - **No token falls.** `typeormLock()` draws its tokens from the sequence, and never reads the row's.
 * - **No stale holder gets in.** A row never changes its `fenced_by`, and no fenced call has run on a row of `typeormLock()`.
 * - **No lock ends.** A row stays while it has a holder, a `holdAtLeast` or a claimed tick.
 * - **No statement waits for a row.** Each looks at one page of the primary key, and commits by itself.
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

/** Which rows count. All of them if both are absent. */
export interface RowChoice {
  readonly key?: string | undefined;
  readonly resource?: string | undefined;
}

/** The rows that were not deleted, by the reason. */
export interface RowsLeft {
  /** A running call of `typeormLock()` has the lock. */
  locked: number;
  /** Its `holdAtLeast` lasts. */
  heldAtLeast: number;
  /** It is the claim of a tick that lasts. No fenced call uses such a key. */
  ticks: number;
}

interface Row {
  readonly id: string;
  /** Undefined for the row of another strategy. */
  readonly name: string | undefined;
  /** Milliseconds until its `holdAtLeast` ends. */
  readonly rest: number;
}

/** Keeps a statement below 16 KB, from which RDS Proxy pins its connection. */
const ROWS_PER_PAGE = 200;

/**
 * The rows whose tokens can't be compared with those of other strategies. On MySQL and MariaDB, `typeormLock()` leaves one for every key
 * that it has locked, and on PostgreSQL for each key with `holdAtLeast`.
 */
const IS_TYPEORMS = "fenced_by = 'sequence'";

/** PostgreSQL's code, and that of MySQL and MariaDB. */
const NO_SUCH_COLUMN = [42703, 1054];

/** The rows of `typeormLock()` in one table. It needs a connection of its own, because it changes settings of the session. */
export class TypeormRows {
  /** These three tell what {@link clear} has done, also after it has failed. */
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

  /** Comes first. Fails if the table is missing or may not be read. */
  async prepare(): Promise<void> {
    const { sql, table, run } = this;
    await run(`SELECT held_until FROM ${table.path} WHERE 1 = 0`).catch((error: unknown) => {
      if (!NO_SUCH_COLUMN.some((code) => hasCode(error, code))) throw error;
      // The table of `clsTransactions()` may lack the column.
      this.heldUntil = '0';
    });
    if (sql.family === 'postgres') return;
    // A DELETE with an alias needs a current database.
    if (table.schema !== undefined) await run(`USE ${sql.quote(table.schema)}`);
    // The first holder of a key may insert the row in its open transaction. This level sees that row, and locks no gaps.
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
      // The DELETE locks each row for a moment, so a call with `waitTime: 0` can find its key busy just then.
      const { count } = await this.run(sql.deleteUnlocked(table, `${chosen} AND ${isUnused}`));
      this.deleted += count;
      if (count === rows.length) continue;
      for (const row of await this.read(`${chosen} AND ${IS_TYPEORMS}`)) {
        // A hold that has ended since the DELETE is no sign of a running holder.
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

  /** The chosen rows of each page that has some. */
  private async *pages(): AsyncGenerator<readonly Row[]> {
    const { key, resource } = this.choice;
    // Compared here, because a collation may ignore case and accents.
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
    // In hexadecimal digits, which every connection reads alike.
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

  /** Ids go back into statements, and any program may have written the table. */
  private literal(id: string): string {
    if (/^\w+$/.test(id)) return `'${id}'`;
    return this.sql.family === 'postgres' ? postgresLiteral(id) : mysqlLiteral(id);
  }
}

/** On PostgreSQL, a holder has an advisory lock instead of the row. Its key is the id's start, since version 3 mixed with the table. */
function hasNoHolder(table: LockTable): string {
  const key = '(classid::bigint << 32 | objid::bigint)';
  return `left(id, 16) NOT IN (SELECT lpad(to_hex(unnest(ARRAY[${key}, ${keyOfTable(table, key)}])), 16, '0') FROM pg_locks
    WHERE locktype = 'advisory' AND objsubid = 1 AND database = (SELECT oid FROM pg_database WHERE datname = current_database()))`;
}
