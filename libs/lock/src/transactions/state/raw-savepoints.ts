/**
 * Tracks the savepoints that the application begins with its own SQL, as in `query('SAVEPOINT mine')`. The library sees them only in the
 * text of the statements.
 *
 * `RawSavepoints` lets a call go on after a query has failed in such a savepoint. `RawLevels` tells `afterCommit()` that the savepoint
 * around it was rolled back.
 */
import {
  isOneQuery,
  isSavepointStatement,
  statementsOf,
  type SqlFamily,
} from '../../sql/sql-text-analysis.js';

const MAY_NAME_SAVEPOINT = /\b(?:SAVEPOINT|RELEASE|ROLLBACK)\b/i;

/** Matches a savepoint statement and its name. `statementsOf` has replaced a quoted name by spaces, so such a name counts as empty. */
const STATEMENT = /^(SAVEPOINT|RELEASE|ROLLBACK)\b(?:\s+(?:WORK|TRANSACTION|TO|SAVEPOINT)\b)*\s*(\S*)$/i;

/**
 * Tracks the savepoints that the application begins with its own SQL on PostgreSQL, as in `query('SAVEPOINT mine')`. If a query fails
 * inside one, the transaction keeps its locks, and can go on after a ROLLBACK TO.
 *
 * Two kinds of savepoint are not tracked: those that began before the newest lock was taken in the database, and those inside a savepoint
 * of the library.
 */
export class RawSavepoints {
  /** Whether a query has failed in the newest savepoint of the application's own SQL, so that PostgreSQL expects a ROLLBACK TO. */
  awaitsRollback = false;
  private readonly names: string[] = [];

  static mayBeIn(sql: string): boolean {
    return !isOneQuery(sql) && MAY_NAME_SAVEPOINT.test(sql);
  }

  get isOpen(): boolean {
    return this.names.length > 0;
  }

  /** Call this with SQL that has succeeded. Updates the list of open savepoints. */
  note(sql: string): void {
    const { names } = this;
    this.awaitsRollback = false;
    for (const statement of statementsOf(sql, 'postgres')) {
      const [, word, name = ''] = STATEMENT.exec(statement.toUpperCase()) ?? [];
      if (word === 'SAVEPOINT') names.push(name);
      if (word === 'RELEASE') names.length = Math.max(0, names.lastIndexOf(name));
      if (word === 'ROLLBACK') names.length = names.lastIndexOf(name) + 1;
    }
  }
}

/** A savepoint that the application has begun with its own SQL, as in `query('SAVEPOINT mine')`. */
interface RawLevel {
  readonly name: string;
  readonly outer: RawLevel | undefined;
  isUndone?: boolean;
}

/**
 * Tracks the savepoints that the application begins with its own SQL in one transaction, as in `query('SAVEPOINT mine')`. It tells which of
 * them were rolled back, so that `afterCommit()` can drop the work that was registered inside them.
 */
export class RawLevels {
  private newest: RawLevel | undefined;

  /**
   * Updates the open savepoints for SQL that has just been sent. If the SQL then fails, as when PostgreSQL rejects a RELEASE, the update is
   * taken back.
   */
  follow(sql: string, family: SqlFamily, response: Promise<unknown>): void {
    if (!isSavepointStatement(sql)) return;
    const before = this.newest;
    this.note(sql, family);
    response.catch(() => (this.newest = before));
  }

  note(sql: string, family: SqlFamily): void {
    this.newest = afterRawStatement(this.newest, sql.replace(/["`]/g, ''), family);
  }

  /** Remembers the newest open savepoint. The returned function tells whether that savepoint, or one around it, was rolled back since. */
  watch(): () => boolean {
    const { newest } = this;
    return () => {
      for (let each = newest; each !== undefined; each = each.outer) if (each.isUndone) return true;
      return false;
    };
  }
}

/** Returns the savepoint that is the newest once this SQL has run. */
function afterRawStatement(
  before: RawLevel | undefined,
  sql: string,
  family: SqlFamily,
): RawLevel | undefined {
  let newest = before;
  for (const statement of statementsOf(sql, family)) {
    const [, word, name = ''] = STATEMENT.exec(statement.toUpperCase()) ?? [];
    let named = newest;
    while (named !== undefined && named.name !== name) named = named.outer;
    // If the newest savepoint has the same name as the new one, the new one replaces it in this list. TypeORM never releases a savepoint
    // after its rollback, and uses the name again.
    if (word === 'SAVEPOINT') newest = { name, outer: named === newest ? named?.outer : newest };
    if (named === undefined) continue;
    if (word === 'RELEASE') newest = named.outer;
    if (word === 'ROLLBACK') [newest, named.isUndone] = [{ name, outer: named.outer }, true];
  }
  return newest;
}
