/**
 * Keeps a locked call from reading outdated rows. A REPEATABLE READ transaction reads from a snapshot, which its first read takes. If the
 * snapshot is older than the lock, it lacks the writes of the lock's previous holder.
 *
 * The library then adds `LOCK IN SHARE MODE` to each read, so that the read gets the newest rows. That doesn't work:
 * - on PostgreSQL;
 * - with Prisma;
 * - through a stored routine, or a view with a subquery or `UNION`.
 *
 * Such a read rejects, unless the lock table shows that nobody has held the lock since the snapshot.
 *
 * A write or function call can take the snapshot too, for example through a trigger. With TypeORM, the library assumes that this has
 * happened when a further key is locked. It does so only if the transaction already has a lock or a fencing token in the database, which
 * `redisLock()` without `transaction: true` doesn't put there.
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
  /**
   * Sends a query as it is, without adding `LOCK IN SHARE MODE`. A plain read then gets the rows of the transaction's REPEATABLE READ
   * snapshot.
   */
  read(sql: string): Promise<Rows>;
  /** Writes the tokens of locks into the lock table. Resolves to one result row per lock, as `SqlDatabase.fence` describes it. */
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
  /**
   * The keys that the transaction locked only after it had taken its REPEATABLE READ snapshot. The snapshot may lack what the previous
   * holder of such a key has written.
   */
  private lateKeys: Set<string> | undefined;
  private unlockableViews: readonly string[] = [];
  /**
   * The locked calls that were already running when this transaction began. They took their locks before the transaction's snapshot, so the
   * snapshot can't be outdated for them.
   */
  private readonly outerCalls = callsAround();

  /**
   * Begins to track the REPEATABLE READ snapshot of a transaction, to keep locked calls from reading outdated rows.
   *
   * @param showsSql - whether the database client can send SQL that {@link admit} has rewritten. Prisma can't.
   */
  constructor(
    private readonly transaction: Transaction,
    private readonly showsSql: boolean,
  ) {}

  private get isPostgres(): boolean {
    return this.transaction.link.family === 'postgres';
  }

  /**
   * The locked calls around the running code that took their locks after the transaction began, the innermost first. Only their locks can
   * be newer than the transaction's snapshot.
   */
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
   * Checks whether the transaction's REPEATABLE READ snapshot is safe to read, although it is older than this lock. It is safe if the lock
   * table shows that no other call has held the lock since the snapshot. Call this before the locked call writes its own token into that
   * table.
   */
  async compareFence(fence: Fence, fences: FenceTable): Promise<void> {
    if (this.lateKeys?.has(fence.name) !== true) return;
    // `lateKeys` are the keys that were locked after the transaction's snapshot. Reads that can't get the newest rows reject for those
    // keys. Remove this key if no other call has held it since the snapshot:
    // - On MySQL and MariaDB, the key's row in the lock table shows that.
    // - On PostgreSQL, no check is needed. If that row has changed since the snapshot, the server rejects this call's write to it.
    const mayRefuse = !this.showsSql || this.unlockableViews.length > 0;
    if (this.isPostgres || (mayRefuse && (await this.hasNewestFence(fence, fences))))
      this.lateKeys.delete(fence.name);
  }

  private async hasNewestFence(fence: Fence, fences: FenceTable): Promise<boolean> {
    const select = `SELECT token, taken_at FROM ${fences.table.path} WHERE id = '${fence.id}'`;
    const [old] = await fences.read(select);
    if (old === undefined) {
      // The transaction's snapshot shows no row for this key in the lock table. That proves nothing in a long transaction: another holder
      // may have written a row since, and the table's cleanup may have deleted it again.
      const mayBePurged = performance.now() - this.transaction.begunAt >= MIN_PURGE_AGE_MS;
      // Checks that the key still has no row in the lock table, by writing the token 0 and reading the response. `SELECT … FOR UPDATE` is
      // no option: for a missing row it locks a gap in the index, and then the inserts of two new keys would deadlock.
      return !mayBePurged && Number((await fences.write([{ ...fence, token: 0 }]))[0]?.['seen']) === 0;
    }
    // This transaction has already written the lock's row itself, because the row has this call's token or a newer one. That write hides
    // the row's earlier version, which would show whether another call has held the lock since the snapshot. To be safe, assume that one
    // has.
    if (Number(old['token']) >= fence.token) return false;
    const [newest] = await fences.read(`${select} FOR UPDATE SKIP LOCKED`);
    // No other call has written under this lock if the lock's row in the snapshot equals the newest version of that row. `taken_at` is
    // compared too, because one holder may write the same token in several transactions.
    return ['token', 'taken_at'].every((column) => Number(newest?.[column]) === Number(old[column]));
  }

  /**
   * Called when code inside the transaction writes through another connection. The transaction's REPEATABLE READ snapshot may lack that
   * write. If the code belongs to a locked call, the snapshot is marked as outdated, so that the call doesn't read the old rows.
   */
  noteWriteOutside(): void {
    this.isOld ||= this.laterHolders.length > 0;
  }

  /**
   * Keeps a statement from reading rows that are older than the lock. Returns the SQL to send, which may have `LOCK IN SHARE MODE` added.
   * Call this with each statement of the transaction, just before it is sent.
   *
   * @throws {LockConfigurationError} the statement could read old versions of rows that the lock's previous holder has changed.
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

  /**
   * Checks an operation whose SQL the library can't see, such as a query of Prisma. Throws if the operation could read rows from before the
   * lock. Unlike {@link admit}, this can't rewrite the read to get the newest rows.
   */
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
      // The error below normally suggests taking the lock before the transaction begins. Leave that out if the locked call has its own
      // transaction. The application's REPEATABLE READ transaction would then be nested in the call's READ COMMITTED one, which the library
      // rejects.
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
 * Lets the library's own statements, such as those on the lock table, write rows that have changed since the transaction's snapshot. A
 * database may otherwise reject such a write. The application's statements keep that check.
 *
 * The statements are returned unchanged if the library has not seen the read that took the snapshot. The database's check is then the only
 * protection against outdated rows.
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
 * Whether the SQL reads the given view, or calls the given stored routine.
 *
 * @param name - a view such as `totals`, or a routine such as `total()`. A routine matches only where the SQL calls it, because a column or
 *   table may have the same name.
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
 * Lists the views and stored routines through which even `LOCK IN SHARE MODE` doesn't get the newest rows. A locked call must not use them
 * if its transaction's snapshot is older than the lock. The database is queried once per data source.
 *
 * The list has all routines, views with a subquery or union, views that are copied into a temporary table, and views over any of these. It
 * also has the views whose definition the database user may not see.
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
    // Whether the server copies this view into a temporary table. `LOCK IN SHARE MODE` can't get the newest rows through such a copy. This
    // is asked for views that aren't updatable, such as those with GROUP BY. MariaDB is assumed to copy them all, and MySQL only those with
    // `ALGORITHM=TEMPTABLE`.
    const isCopied = async (): Promise<boolean> =>
      Number(row['mariadb']) === 1 ||
      JSON.stringify(await ask(`SHOW CREATE VIEW ${quote(name)}`)).includes('ALGORITHM=TEMPTABLE');
    queries.set(name, query);
    if (query.match(/\bselect /gi)?.length !== 1 || (row['updatable'] === 'NO' && (await isCopied())))
      closed.add(name);
  }
  // `closed` lists the views and routines through which `LOCK IN SHARE MODE` doesn't get the newest rows. Add every view that uses one of
  // them. The loop also visits the names that it adds, so it finds views at any depth.
  for (const inner of closed)
    for (const [name, query] of queries) if (usesViewOrRoutine(query, inner)) closed.add(name);
  if (source !== undefined) source.unlockableViews = [...closed];
  return [...closed];
}
