/**
 * What a transaction has changed in its session that no rollback undoes: advisory locks, and on MySQL and MariaDB also variables,
 * temporary tables and the default database. After a failure the library refuses later writes, among them a reset in `finally`.
 *
 * The text of the statements only says what to ask. The database then says whether a change is still there. Nothing is read before a
 * change, because that would spoil `ROW_COUNT()`. So a variable counts as reset if it is empty or 0, or has the server's global value.
 */
import { literal } from './mysql-family/mysql-family.js';
import { statementsOf, type SqlFamily } from './statements.js';

/** Spares the usual queries a copy of their text. */
const MAY_CHANGE: Readonly<Record<SqlFamily, RegExp>> = {
  postgres: /advisory_(?:un)?lock/i,
  mysql: /(?:GET|RELEASE)_LOCK|TEMPORARY|(?:^|;|\*\/|!\d*)[ \t]*(?:SET|USE)\b/im,
};

const LOCK = /\b(?:GET_LOCK|pg_(?:try_)?advisory_lock(?:_shared)?)\s*\(/gi;
const UNLOCK = /\b(?:RELEASE_LOCK|pg_advisory_unlock(?:_shared)?)\s*\(/gi;

/** MySQL can't count a session's locks without releasing them. */
const HAS_LOCKS: Readonly<Record<SqlFamily, string>> = {
  postgres: "EXISTS (SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid())",
  mysql: 'RELEASE_ALL_LOCKS() > 0',
};

const SETTER = /^SET\b(?!\s+(?:STATEMENT|TRANSACTION|GLOBAL)\b)/i;
/** Its groups: the variable, and `@@` if its value is that of a system variable. */
const ASSIGNMENT = /(?:^SET|,)\s*(?:(?:SESSION|LOCAL)\s+|@@(?:\w+\.)?)?(@[\w.$]+|\w+)\s*:?=\s*(@@)?/gi;

export function mayChangeSession(sql: string, family: SqlFamily): boolean {
  return MAY_CHANGE[family].test(sql);
}

export class SessionChanges {
  private locks = 0;
  private tables = 0;
  /** Each is true while one of the changes remains. */
  private readonly conditions = new Set<string>();
  /** The texts of the start hooks, which run again for the connection's next transaction. */
  private readonly ofStart = new Set<string>();

  /** @param database - the default one of the pool's connections */
  constructor(
    private readonly family: SqlFamily,
    private readonly database = '',
  ) {}

  /** Passes the answer on. A change counts even if its text fails, and a reset only if it succeeds. */
  async watch<T>(sql: string, isOfStart: boolean, answer: Promise<T>): Promise<T> {
    if (isOfStart) this.ofStart.add(sql);
    const statements = this.ofStart.has(sql) ? [] : statementsOf(sql, this.family);
    const count = (pattern: RegExp): number => statements.flatMap((each) => each.match(pattern) ?? []).length;
    this.locks += count(LOCK);
    if (this.family === 'mysql') {
      this.tables += count(/^CREATE\s+(?:OR\s+REPLACE\s+)?TEMPORARY\b/i);
      for (const each of statements)
        for (const condition of this.conditionsOf(each)) this.conditions.add(condition);
    }
    const result = await answer;
    this.locks = Math.max(0, this.locks - count(UNLOCK));
    this.tables = Math.max(0, this.tables - count(/^DROP\s+TEMPORARY\b/i));
    return result;
  }

  /** Whether a change has outlasted the rollback. True if the database doesn't answer. */
  async remain(
    ask: (sql: string) => Promise<readonly Readonly<Record<string, unknown>>[]>,
  ): Promise<boolean> {
    if (this.tables > 0) return true;
    const conditions = [...this.conditions, ...(this.locks > 0 ? [HAS_LOCKS[this.family]] : [])];
    if (conditions.length === 0) return false;
    return ask(`SELECT CASE WHEN ${conditions.join(' OR ')} THEN 1 ELSE 0 END AS remain`).then(
      (rows) => Number(rows.at(0)?.['remain']) !== 0,
      () => true,
    );
  }

  private conditionsOf(statement: string): readonly string[] {
    if (/^USE\b/i.test(statement)) return [`HEX(DATABASE()) <> HEX(${literal(this.database)})`];
    if (!SETTER.test(statement)) return [];
    const assignments = [...statement.matchAll(ASSIGNMENT)];
    // SET ROLE and SET NAMES name no variable.
    if (assignments.length === 0) return ['TRUE'];
    return assignments.flatMap(([, name, savesSetting]) => {
      if (!name.startsWith('@')) return `NOT (@@SESSION.${name} <=> @@GLOBAL.${name})`;
      return savesSetting ? [] : `CAST(${name} AS BINARY) NOT IN ('', '0')`;
    });
  }
}
