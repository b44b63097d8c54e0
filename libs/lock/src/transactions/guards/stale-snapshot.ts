/**
 * Keeps a locked call from reading rows that are older than its lock.
 *
 * Where it can, the library adds a locking clause to such a read, which then gets the newest rows. That is impossible for all reads on
 * PostgreSQL, for those of Prisma, and for those of a stored routine or of a view with a subquery or `UNION`. These reads reject, unless
 * the key's fence shows that nobody has held the lock since the snapshot.
 *
 * A trigger or function can take the snapshot, too. So once a TypeORM transaction has a lock or fence in the database, each further key
 * counts earlier writes and function calls as reads. A plain `redisLock()` puts neither there, so such a read under its key isn't counted.
 */
import type { Effects } from '../../contracts/data-layer.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { withCurrentRows } from '../../sql/mysql-family/locking-reads.js';
import { MAY_SELECT, mayRead } from '../../sql/sql-text-analysis.js';
import { MIN_PURGE_AGE_MS, type Fence } from '../../sql/fence.js';
import type { LockTable } from '../../sql/lock-table.js';
import { quote } from '../../sql/mysql-family/mysql-family.js';
import { rowsOf } from '../../sql/response-rows.js';
import { runStatements, type StatementResult, type Statements } from '../../sql/statement-script.js';
import type { SqlDatabase } from '../../sql/sql-database.js';
import type { Transaction } from '../state/transaction.js';
import { callsAround, type HoldingCall } from '../../core/call/holding-call.js';

type Rows = StatementResult['rows'];

/** The lock table, on the connection of a transaction. */
export interface FenceTable {
  readonly table: LockTable;
  /** Sends a query without adding a locking clause, so the query reads from the snapshot. */
  read(sql: string): Promise<Rows>;
  /** Writes the fences, and resolves to the row that `SqlDatabase.fence` returns for each. */
  write(fences: readonly Fence[]): Promise<Rows>;
}

/**
 * The snapshot of a transaction that the application has begun. Under REPEATABLE READ, the first read takes the snapshot. If the
 * transaction gets a lock afterwards, the snapshot lacks what the lock's earlier holders have written since. MariaDB and MySQL let the
 * transaction overwrite such rows. PostgreSQL rejects that write, but a count still misses new rows.
 *
 *     none ── a read ──► taken ── a lock ──► old
 *
 * Once the snapshot is old, each read of a locked call gets `LOCK IN SHARE MODE`, because a locking read sees the newest rows. A read that
 * can't get that clause rejects.
 */
export class Snapshot {
  isTaken = false;
  /**
   * Whether the snapshot may be older than a lock. If so, the reads of locked calls get `LOCK IN SHARE MODE` to see the newest rows, or
   * reject where that is impossible.
   */
  isOld = false;
  /** The keys whose last holder may have written after the snapshot was taken. */
  private lateKeys: Set<string> | undefined;
  private unlockableViews: readonly string[] = [];
  /** The locked calls around the code that has begun the transaction. Their locks are older than the snapshot. */
  private readonly outerCalls = callsAround();

  /** @param showsSql - whether the database client can send a rewritten SQL text, as {@link admit} returns it. Prisma can't. */
  constructor(
    private readonly transaction: Transaction,
    private readonly showsSql: boolean,
  ) {}

  private get isPostgres(): boolean {
    return this.transaction.link.family === 'postgres';
  }

  /** The running calls that took their locks after the transaction began, the innermost first. */
  get laterHolders(): readonly HoldingCall[] {
    return [...callsAround(), ...this.transaction.acquiredCalls].filter(
      (call) => call.isHolding && !this.outerCalls.includes(call),
    );
  }

  /** Called when the transaction has got a lock after its snapshot was taken. */
  async noteLateLock(key: string): Promise<void> {
    if (!this.isPostgres) this.unlockableViews = await unlockableViewsOf(this.transaction);
    this.isOld = true;
    (this.lateKeys ??= new Set()).add(key);
  }

  /**
   * Finds out whether another holder has written the key's fence since the snapshot. If none has, reads under that key needn't reject. Call
   * this before the fence is written.
   */
  async compareFence(fence: Fence, fences: FenceTable): Promise<void> {
    if (this.lateKeys?.has(fence.name) !== true) return;
    // PostgreSQL needs no comparison: if the fence's row is newer than the snapshot, the server rejects the write of the fence.
    const mayRefuse = !this.showsSql || this.unlockableViews.length > 0;
    if (this.isPostgres || (mayRefuse && (await this.hasNewestFence(fence, fences))))
      this.lateKeys.delete(fence.name);
  }

  private async hasNewestFence(fence: Fence, fences: FenceTable): Promise<boolean> {
    const select = `SELECT token, taken_at FROM ${fences.table.path} WHERE id = '${fence.id}'`;
    const [old] = await fences.read(select);
    if (old === undefined) {
      // The snapshot has no row for the key. In a long transaction, another holder may have written one since, which the purge has deleted.
      const mayBePurged = performance.now() - this.transaction.begunAt >= MIN_PURGE_AGE_MS;
      // The newest row is read by writing a fence with the token 0. A locking read of a missing row would lock its gap, and then the
      // inserts of two new keys would deadlock.
      return !mayBePurged && Number((await fences.write([{ ...fence, token: 0 }]))[0]?.['seen']) === 0;
    }
    // The row has this token or a newer one, so an earlier call in this same transaction has written it. That write hides the snapshot's
    // version of the row, so nothing can be compared, and the snapshot counts as outdated.
    if (Number(old['token']) >= fence.token) return false;
    const [newest] = await fences.read(`${select} FOR UPDATE SKIP LOCKED`);
    // The time is compared too, because one holder may write the same token in several transactions.
    return ['token', 'taken_at'].every((column) => Number(newest?.[column]) === Number(old[column]));
  }

  /**
   * Called when the transaction's code writes on another connection. If that code is a locked call, the snapshot may lack the call's own
   * write, so the snapshot counts as old.
   */
  noteWriteOutside(): void {
    this.isOld ||= this.laterHolders.length > 0;
  }

  /**
   * Call this with each statement of the transaction, just before it is sent. Returns the text to send.
   *
   * @throws {LockConfigurationError} the statement could read old versions of rows that the last holder has changed.
   */
  admit(sql: string): string {
    this.isTaken ||= MAY_SELECT.test(sql);
    const holders = this.isOld ? this.laterHolders : [];
    if (holders.length === 0) return sql;
    if (this.isPostgres) {
      if (MAY_READ_ROWS.test(sql) && MAY_SELECT.test(sql)) this.refuseIfLate(holders, 'the newest rows');
      return sql;
    }
    const current = withCurrentRows(sql);
    if (MAY_SELECT.test(sql)) this.checkViews(holders, sql);
    if (current !== sql && !this.showsSql) this.refuseIfLate(holders, 'the newest rows');
    return current;
  }

  /** Like {@link admit}, for an operation that shows no SQL, such as Prisma's. The operation can't be rewritten, so it can only reject. */
  admitEffects(effects: Effects): void {
    if (effects.reads.length === 0) return;
    this.isTaken = true;
    if (this.isOld) this.refuseIfLate(this.laterHolders, 'the newest rows');
  }

  private checkViews(holders: readonly HoldingCall[], sql: string): void {
    const view = this.unlockableViews.find((name) => usesViewOrRoutine(sql, name));
    if (view !== undefined) this.refuseIfLate(holders, `the newest rows through ${view}`);
  }

  private refuseIfLate(holders: readonly HoldingCall[], what: string): void {
    for (const { label, holds, options } of holders) {
      const key = holds.find(({ granted }) => this.lateKeys?.has(granted.key))?.granted.key;
      if (key === undefined) continue;
      // The error advises "take the lock first" only if the call has no transaction of its own. Otherwise the user's REPEATABLE READ
      // transaction would end up inside the call's READ COMMITTED one, and the library rejects that too.
      const hasOwn = Boolean(options.transaction) || holds.some(({ granted }) => granted.lease.transaction);
      const cure = hasOwn ? '' : ', or take the lock before it begins';
      throw this.transaction.level.refuse(
        new LockConfigurationError(
          `${label} can't read ${what}: its transaction is REPEATABLE READ or stricter, and its snapshot is older than the ` +
            `lock on "${key}". An update could be lost. Begin the transaction with READ COMMITTED${cure}. With TypeORM, write ` +
            "dataSource.transaction('READ COMMITTED', (manager) => …).",
          { key },
        ),
      );
    }
  }
}

/**
 * Rewrites the library's own statements, such as the write of a fencing token, so that the server doesn't reject them for a row that has
 * changed since the transaction's snapshot. The application's statements keep that check of the server.
 *
 * Nothing is rewritten unless the library has seen the snapshot being taken. Otherwise the method's reads get no locking clause, and the
 * server's check is the only protection against old rows.
 */
export function pastSnapshot<T extends Statements>(
  statements: T,
  database: SqlDatabase,
  snapshot: Snapshot | undefined,
): T {
  if (snapshot?.isTaken !== true || database.pastSnapshot === undefined) return statements;
  const past = database.pastSnapshot.bind(database);
  const script: Statements = (session) =>
    runStatements(statements, { ...session, run: (sql, cancelAfter) => session.run(past(sql), cancelAfter) });
  return (typeof statements === 'string' ? past(statements) : script) as T;
}

/** Matches a statement that may read rows on PostgreSQL: it has a FROM, or calls a function that isn't known to read no table. */
const MAY_READ_ROWS = /\bFROM\b|\b(?!(?:set_config|current_setting|nextval|now|pg_\w+)\b)\w+"?\s*\(/i;

/**
 * @param name - a view, or a routine followed by `()`. A routine counts only if it is called, because a column or table may have the same
 *   name.
 */
function usesViewOrRoutine(sql: string, name: string): boolean {
  if (!name.endsWith('()')) return mayRead(sql, name);
  const called = [...sql.matchAll(/([\w$]+)`?\s*\(|\bCALL\s+(?:\S+\.)?`?([\w$]+)/gi)];
  return called.some((match) => `${match.at(1) ?? match[2]}()`.toLowerCase() === name.toLowerCase());
}

/** Lists the views. The column `mariadb` tells the servers apart, because only MariaDB runs the SQL in the comment. */
const ASK_VIEWS = `SELECT table_name AS name, view_definition AS query, is_updatable AS updatable, 0 /*M! + 1 */ AS mariadb
  FROM information_schema.views WHERE table_schema = DATABASE()`;

const ASK_ROUTINES = `SELECT routine_name AS name FROM information_schema.routines
  WHERE routine_schema = DATABASE() AND routine_name NOT LIKE 'distributed_lock%'`;

/**
 * Lists what returns rows of the snapshot even to a locking read: all stored routines, views with a subquery or union, views that are
 * copied into a temporary table, and views over any of these. A view counts, too, if the database user may not see its query. The database
 * is queried once per data source.
 */
async function unlockableViewsOf(transaction: Transaction): Promise<readonly string[]> {
  const { source } = transaction.link;
  if (source?.unlockableViews !== undefined) return source.unlockableViews;
  const ask = async (sql: string): Promise<Rows> =>
    rowsOf(await transaction.sendFirst(async () => transaction.link.send?.(sql)));
  const queries = new Map<string, string>();
  const closed = new Set((await ask(ASK_ROUTINES)).map((row) => `${String(row['name'])}()`));
  for (const row of await ask(ASK_VIEWS)) {
    const [name, query] = [String(row['name']), String(row['query'])];
    // MySQL does lock the rows behind a view with a sum or a group, unless the view is declared with `ALGORITHM=TEMPTABLE`.
    const isCopied = async (): Promise<boolean> =>
      Number(row['mariadb']) === 1 ||
      JSON.stringify(await ask(`SHOW CREATE VIEW ${quote(name)}`)).includes('ALGORITHM=TEMPTABLE');
    queries.set(name, query);
    if (query.match(/\bselect /gi)?.length !== 1 || (row['updatable'] === 'NO' && (await isCopied())))
      closed.add(name);
  }
  // Adds the views over those views. The loop also visits the names that it adds, so it finds views at any depth.
  for (const inner of closed)
    for (const [name, query] of queries) if (usesViewOrRoutine(query, inner)) closed.add(name);
  if (source !== undefined) source.unlockableViews = [...closed];
  return [...closed];
}
