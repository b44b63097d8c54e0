/**
 * The savepoints that the application begins by SQL of its own, which the library only sees in the texts. `RawSavepoints` lets a call go
 * on after a failed query in one. `RawLevels` tells `afterCommit()` that its savepoint was rolled back.
 */
import { isOneQuery, isSavepointStatement, statementsOf, type SqlFamily } from '../../sql/statements.js';

const MAY_NAME_ONE = /\b(?:SAVEPOINT|RELEASE|ROLLBACK)\b/i;

/** A name in quotes has become spaces, and counts as empty. */
const STATEMENT = /^(SAVEPOINT|RELEASE|ROLLBACK)\b(?:\s+(?:WORK|TRANSACTION|TO|SAVEPOINT)\b)*\s*(\S*)$/i;

/**
 * The savepoints that the application has begun by SQL on PostgreSQL, outside all levels, and after the newest lock in the database.
 * While one is open, a failed query frees no lock, and the transaction can go on after a ROLLBACK TO.
 */
export class RawSavepoints {
  /** Whether a query has failed in the newest one. */
  awaitsRollback = false;
  private readonly names: string[] = [];

  static mayBeIn(sql: string): boolean {
    return !isOneQuery(sql) && MAY_NAME_ONE.test(sql);
  }

  get isOpen(): boolean {
    return this.names.length > 0;
  }

  /** Takes a text that has succeeded. */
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

/** A savepoint that the application has begun by SQL, at any time, and on any database. */
interface RawLevel {
  readonly name: string;
  readonly outer: RawLevel | undefined;
  isUndone?: boolean;
}

/** Follows the statements of one transaction. */
export class RawLevels {
  private newest: RawLevel | undefined;

  /** Takes a text that has just been sent. If that fails, its savepoint stays, as when PostgreSQL refuses a RELEASE. */
  follow(sql: string, family: SqlFamily, answer: Promise<unknown>): void {
    if (!isSavepointStatement(sql)) return;
    const before = this.newest;
    this.note(sql, family);
    answer.catch(() => (this.newest = before));
  }

  note(sql: string, family: SqlFamily): void {
    this.newest = afterRawStatement(this.newest, sql.replace(/["`]/g, ''), family);
  }

  /** Returns a function that tells whether the newest one of now, or one around it, was rolled back by then. */
  watch(): () => boolean {
    const { newest } = this;
    return () => {
      for (let each = newest; each !== undefined; each = each.outer) if (each.isUndone) return true;
      return false;
    };
  }
}

/** Returns the newest one after a text. */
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
    // TypeORM leaves a savepoint open after its rollback, and uses the name again.
    if (word === 'SAVEPOINT') newest = { name, outer: named === newest ? named?.outer : newest };
    if (named === undefined) continue;
    if (word === 'RELEASE') newest = named.outer;
    if (word === 'ROLLBACK') [newest, named.isUndone] = [{ name, outer: named.outer }, true];
  }
  return newest;
}
