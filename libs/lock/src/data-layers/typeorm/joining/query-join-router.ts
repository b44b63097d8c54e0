/**
 * Chooses the connection for a query that code inside a transaction sends on another connection, for example through an injected
 * repository. There, the query could miss the uncommitted writes of a locked method, or wait for their rows until the commit.
 *
 * - If the query needs such writes, it **joins** the transaction: the library sends it on the transaction's connection instead.
 * - A write that belongs to a separate transaction never joins, because it must survive a rollback of the outer transaction.
 * - All other queries are sent unchanged.
 *
 * Read `sendUnjoined`, `sendInLevels` and `sendBeside`.
 */
import { LockConfigurationError } from '../../../contracts/lock-error.js';
import { runAt } from '../../../core/call-tree/frames.js';
import { hasKeptHolds } from '../../../core/call-tree/manual-transactions.js';
import { changesSettings } from '../../../sql/connection-settings.js';
import { queryFunctions, mayCall, mayCallAny } from '../../../sql/stored-function-lookup.js';
import { isRead, tableWrittenBy } from '../../../sql/sql-text-analysis.js';
import { levelsAround, type LevelFrame, type Transaction } from '../../../transactions/state/transaction.js';
import { isJoined, recordOf } from '../internals/data-source-record.js';
import { sourceOf, type Runner, type Source } from '../internals/private-members.js';
import { isApplicationLink, type ApplicationLink, type SendOn } from './application-link.js';
import { failIfBlocked } from './blocked-query-canceller.js';
import type { LockedWrites } from './uncommitted-writes.js';
import { refusalOfOutsideWrite } from './outside-write-check.js';
import { isInSaveBesideTransaction } from '../runners/runner-data.js';
import { isRunnerLink } from '../runners/runner-link.js';
import { keyOwnerAround, type KeyOwner } from './manual-transaction-users.js';

export interface UnjoinedQuery<T> {
  readonly sql: string;
  readonly runner: Runner;
  /** The transaction that is open on the query's runner, if any. Other transactions may surround the query's code on other connections. */
  readonly own: Transaction | undefined;
  readonly send: () => Promise<T>;
  readonly sendOn: SendOn<T>;
}

/** Matches the statements with which TypeORM begins and ends a transaction. Those are never moved to another connection. */
const CONTROL = /^(?:START|SET|COMMIT|ROLLBACK)\b/;

const USE_MANAGER =
  "Send the query through that transaction's manager, or give the locked method transaction: true.";
const USE_CALL =
  'Look for a second DataSource in the locked method. Send the query through the data source of the lock instead, or one of its repositories.';

/**
 * The query runners that have changed a setting of their connection, such as `SET app.tenant_id` in a multi-tenant application. Their
 * queries are never moved to the connection of another transaction, because that connection may be set to another tenant.
 */
const withSettings = new WeakSet<Runner>();

export function sendUnjoined<T>(query: UnjoinedQuery<T>): Promise<T> {
  const { sql, runner, own } = query;
  const { family = 'postgres' } = recordOf(sourceOf(runner));
  if (changesSettings(sql, family) && !sql.startsWith('SET TRANSACTION') && !isInSaveBesideTransaction())
    withSettings.add(runner);
  const keyOwner =
    hasKeptHolds() && !CONTROL.test(sql) ? keyOwnerAround(recordOf(sourceOf(runner)), own) : undefined;
  return keyOwner === undefined ? sendInLevels(query) : sendAsBorrower(query, keyOwner);
}

/**
 * Chooses the connection for a query, and sends it. The query may come from code inside a transaction that holds locks, but use another
 * connection, as an injected repository does. Such a query is moved onto the transaction's connection, rejected, or sent unchanged.
 */
function sendInLevels<T>(query: UnjoinedQuery<T>): Promise<T> {
  const { sql, runner, own, send } = query;
  if (own?.begunBy === 'lock') return send();
  const others = otherLevels(own);
  if ((others.length === 0 && own?.hasLocks !== true) || CONTROL.test(sql)) return send();
  const record = recordOf(sourceOf(runner));
  const isTransactional = own?.frame?.joinsAllQueries === true;
  // Looks for a locked method (`call`) that has made this query, although the query won't run in that method's transaction. That includes
  // every method whose transaction is on another data source (`foreign`), even if the method was called inside the query's own transaction.
  const foreign = levelsAround().filter(({ transaction }) => (transaction.link.source ?? record) !== record);
  const call = [...others, ...foreign].find(
    ({ joinsAllQueries, transaction }) => joinsAllQueries && transaction.isOpen,
  );
  const refusal = call && !isTransactional ? refusalOfOutsideWrite(sql, runner, own, call) : undefined;
  if (refusal !== undefined) return Promise.reject(refusal);
  const [around, ...farther] = others.flatMap(({ transaction: { link } }) =>
    link.source === record ? link : [],
  );
  if (around === undefined || !isApplicationLink(around)) {
    const link = call?.transaction.link;
    const mayHang = link !== undefined && isRunnerLink(link) && link.family === 'postgres';
    return mayHang && record.family === 'postgres' ? failIfBlocked(runner, send, link, USE_CALL) : send();
  }
  // A query can be moved only into the innermost transaction around it. So a read is rejected if it needs uncommitted writes of a
  // transaction further out.
  const pass = ([link, ...rest]: readonly ApplicationLink[]): Promise<T> => {
    if (link === undefined) return withFunctions(query, around, () => sendBeside(query, around));
    return withFunctions(query, link, () => {
      const missed = missedKey(sql, link.laterKeys, link);
      return missed === undefined ? pass(rest) : Promise.reject(missedWritesError(missed));
    });
  };
  return pass(farther.filter(isApplicationLink).filter((link) => link !== around));
}

/**
 * Sends a query of a locked method that didn't take its lock itself, but reuses the lock of an outer transaction from `startTransaction()`.
 * If the query needs that transaction's uncommitted writes, it is moved onto the transaction's connection.
 *
 * The query is rejected instead of moved in two cases:
 * - The method also runs inside a second transaction with locks.
 * - The outer transaction may have got into the method's async context only by accident (`isCertainOwner` is false).
 */
function sendAsBorrower<T>(
  query: UnjoinedQuery<T>,
  { transaction: { link }, keys, isCertainOwner }: KeyOwner,
): Promise<T> {
  const { sql, own } = query;
  if (!isApplicationLink(link)) return sendInLevels(query);
  const mayJoin = isCertainOwner && own?.begunBy !== 'lock' && otherLevels(own).length === 0;
  return withFunctions(query, link, () => {
    if (mayJoin) return sendBeside(query, link);
    const { lockedWrites } = link;
    const mayMiss = isRead(sql) || lockedWrites?.areNamedIn(sql) === true;
    const missed = keys.find((key) => mayMiss && lockedWrites?.mayBeMissedBy(sql, key));
    return missed === undefined ? sendInLevels(query) : Promise.reject(missedManualWritesError(missed));
  });
}

/**
 * Loads the names of the stored functions that may write, and then calls `next`. With those names, the library can tell whether a `SELECT
 * my_function()` is a read or a write. The database is queried only if this query or an earlier one may call a function.
 */
function withFunctions<T>(
  { sql, runner }: UnjoinedQuery<T>,
  around: ApplicationLink,
  next: () => Promise<T>,
): Promise<T> {
  const { source, lockedWrites } = around;
  const goOn = (functions: readonly string[]): Promise<T> => {
    source.functions = functions;
    lockedWrites?.noteFunctions(functions);
    return next();
  };
  if (source.functions !== undefined) return goOn(source.functions);
  if (lockedWrites?.hasUnclassifiedReads !== true && !(mayCallAny(sql) && isRead(sql))) return next();
  // This uses the query's own connection, because the transaction's connection may be busy with a stream whose loop awaits this query.
  const sendOnOwnConnection = (statement: string): Promise<unknown> =>
    runAt(undefined, () => (isJoined(runner) ? runner.sendNow(statement) : runner.query(statement)));
  return queryFunctions(around.family, sendOnOwnConnection).then(goOn);
}

/**
 * Sends a query that was made inside the application's transaction `around`, but on another connection, as by an injected repository. If
 * the query needs rows that locked methods have written in that transaction, it is sent on the transaction's connection instead.
 */
function sendBeside<T>(query: UnjoinedQuery<T>, around: ApplicationLink): Promise<T> {
  const { sql, runner, own, send, sendOn } = query;
  const { source, lockedWrites } = around;
  const { functions = [] } = source;
  const reads = isRead(sql) && !mayCall(sql, functions);
  const isTransactional = own?.frame?.joinsAllQueries === true;
  // The server has already rolled the outer transaction back, so there are no uncommitted writes that this read could miss. The read stays
  // on its own connection.
  if (reads && around.transaction.isLost) return send();
  // A locked method with its own transaction (`isTransactional`) can't see the outer transaction's uncommitted writes, and its queries are
  // never moved there. `keys` are that method's lock keys. Its read is rejected below if the outer transaction has written the same table
  // under one of those locks, because the read would return outdated rows.
  const keys = isTransactional && isApplicationLink(own.link) ? own.link.laterKeys : [];
  const hasSettings = withSettings.has(runner);
  const missed = missedKey(sql, hasSettings && reads ? [...keys, ...around.laterKeys] : keys, around);
  if (missed !== undefined) return Promise.reject(missedWritesError(missed));
  // `mayRead` says that the query is treated as a read. That includes a locked method's SELECT of a stored function, although the function
  // may write. As a read, the SELECT is moved into the outer transaction whenever it may need that transaction's uncommitted writes.
  const mayRead = !hasSettings && (reads || (isRead(sql) && around.laterKeys.length > 0));
  const isIndependent =
    !mayRead &&
    (hasSettings ||
      (own?.isOpen === true && !isInSaveBesideTransaction()) ||
      around.isSuspended?.() === true);
  // `byForeignKey` decides whether a write is treated as needing the outer transaction just because it has a foreign key to a table that
  // was written there. On its own connection, such a write could block on the referenced row.
  // PostgreSQL doesn't block on a row that was merely updated. So on PostgreSQL, the foreign key is ignored for a write that can't be moved
  // into the outer transaction (`isIndependent`), and would otherwise be rejected.
  const byForeignKey = !isIndependent || around.family !== 'postgres';
  const isNeeded =
    !isTransactional &&
    !(hasSettings && reads) &&
    needsLockedWrites(source.dataSource, sql, lockedWrites, byForeignKey);
  // The library can't parse some table names, such as `"order-items"`. Once a locked method has written such a table in the outer
  // transaction, any read may need that uncommitted write. So all later reads are moved into the outer transaction, except those of a
  // method that has a transaction of its own.
  const mayBeNeeded = !isTransactional && mayRead && lockedWrites?.hasUnknownTables === true;
  if (!isNeeded && !mayBeNeeded) {
    const isOpen = !isTransactional && around.transaction.isOpen;
    // The query needn't be moved into the outer transaction, so it stays on its own connection. But it is rejected if it may store values
    // that the outer transaction has not committed, because those values would survive a rollback.
    // This concerns only tables whose names the library can't parse. Example: a locked method writes `"order-items"` in the outer
    // transaction, reads the row back, and now updates that table on another connection. The names are matched loosely, so an update of a
    // table `order` or `items` is rejected, too.
    const continued = around.laterKeys.find((key) => isOpen && lockedWrites?.mayBeContinuedBy(sql, key));
    if (continued !== undefined) return Promise.reject(uncommittedReadError(continued));
    if (!reads && around.family === 'mysql') around.snapshot.noteWriteOutside();
    return around.family === 'postgres' ? failIfBlocked(runner, send, around, USE_MANAGER) : send();
  }
  if (isIndependent && around.transaction.isOpen) {
    const { transaction } = around;
    const { level, firstKey } = transaction;
    // This write needs rows of the outer transaction, but can't be moved there, for example because it has a transaction of its own. So it
    // is rejected, which also fails the outer transaction.
    // But the write may come from un-awaited code, such as an event listener. So it first waits a moment, and is sent after all if the
    // outer transaction commits in that time.
    return transaction.endsSoon().then((hasEnded) => {
      if (transaction.isCommitted) return send();
      throw hasEnded ? independentWriteError(firstKey) : level.refuse(independentWriteError(firstKey));
    });
  }
  // The query will now be moved into the outer transaction. It is recorded, so that later queries on the same tables are moved there too.
  // Even a read is recorded: on MySQL and MariaDB, the library makes a read lock its rows if the transaction's snapshot is outdated. Those
  // row locks would block a later update on another connection.
  if (mayRead) lockedWrites?.noteJoinedRead(sql, around.laterKeys, around.snapshot.isOld);
  else noteJoinedWrite(around, own, sql);
  const inside = (text: string): Promise<T> => {
    const sendJoined = (): Promise<T> => sendOn(around.runner)(text);
    return around.joinedFailures?.watch(sql, sendJoined) ?? sendJoined();
  };
  return around.query(sql, inside, (readOnly) => (readOnly === undefined ? send() : sendOn(readOnly)(sql)));
}

/**
 * Returns the transactions with locks, and their savepoints, in which the running code is nested. `own`, the transaction on the query's own
 * connection, is left out.
 */
function otherLevels(own: Transaction | undefined): readonly LevelFrame[] {
  const levels: LevelFrame[] = [];
  for (const frame of levelsAround()) {
    const { transaction } = frame;
    // Only transactions that surround `own` are wanted. The loop goes from the innermost transaction outwards, so everything that it has
    // collected before `own` is nested inside `own`, and is dropped.
    if (transaction === own) levels.length = 0;
    else if (transaction.hasLocks && transaction.link.source !== undefined) levels.push(frame);
  }
  return levels;
}

/**
 * Whether a query on another connection would miss the uncommitted writes of locked methods to these `tables`, or would wait for them. That
 * is so if the query names one of the tables.
 *
 * It is also so if the query writes a table with a foreign key to one of them. Such a write checks the referenced row, so it could block
 * until the commit.
 */
function needsLockedWrites(
  source: Source,
  sql: string,
  tables: LockedWrites | undefined,
  byForeignKey: boolean,
): boolean {
  if (tables === undefined) return false;
  const written = tableWrittenBy(sql);
  // The whole SQL is searched for the tables' names, unless it is a simple write such as `UPDATE stock SET price = 1`. There, the other
  // words are columns, and a column `price` must not be taken for a table `price`.
  if ((written === undefined || /\b(?:SELECT|FROM|USING)\b/i.test(sql)) && tables.areNamedIn(sql))
    return true;
  if (written !== undefined && (tables.has(written) || tables.blocksWriteTo(written))) return true;
  if (!byForeignKey) return false;
  const entity = source.entityMetadatas.find(({ tableName }) => tableName.toLowerCase() === written);
  return (
    entity?.foreignKeys.some((key) => tables.has(key.referencedEntityMetadata.tableName.toLowerCase())) ===
    true
  );
}

/**
 * Checks whether a read on another connection would miss uncommitted rows of the outer transaction. Only rows that were written while one
 * of the lock `keys` was held are considered. Returns that key, or undefined if the read misses nothing. The rows are assumed to be
 * invisible until the server has confirmed the COMMIT.
 */
function missedKey(sql: string, keys: readonly string[], around: ApplicationLink): string | undefined {
  if (around.transaction.root.isUndone || !/\bSELECT\b/i.test(sql)) return undefined;
  return keys.find((key) => around.lockedWrites?.mayBeMissedBy(sql, key));
}

function missedWritesError(key: string): LockConfigurationError {
  return new LockConfigurationError(
    `A read under "${key}" was refused: a transaction around this one may have written that table under the same lock, on another ` +
      "connection, so an update could be lost. Nest transactions with the outer one's manager.transaction(), or take the lock first.",
    { key },
  );
}

function missedManualWritesError(key: string): LockConfigurationError {
  return new LockConfigurationError(
    `A query under "${key}" was refused: a transaction that was begun by hand may have written that table under the same lock, and has ` +
      'not committed. Pass its query runner or manager as an argument of the locked method, or call that in outsideLocks() to wait for the commit.',
    { key },
  );
}

function uncommittedReadError(key: string): LockConfigurationError {
  return new LockConfigurationError(
    `A write under "${key}" was refused: it may build on rows that the transaction around it has not committed, but would be ` +
      `stored on another connection. ${USE_MANAGER}`,
    { key },
  );
}

function independentWriteError(key: string | undefined): LockConfigurationError {
  return new LockConfigurationError(
    `A write was refused: it belongs to a second transaction, and needs a table that a call under "${key}" has ` +
      "changed in the outer transaction, which is not committed yet. Send the write through the outer transaction's " +
      'manager, as in manager.save(…), or start it with afterCommit(() => …).',
    { key },
  );
}

/**
 * Records a write that was moved from another connection into this transaction. Later queries of the same table are then moved too, or they
 * would miss the write's uncommitted rows.
 */
function noteJoinedWrite(around: ApplicationLink, own: Transaction | undefined, sql: string): void {
  const { transaction } = around;
  around.lockedWrites?.note(sql, around.laterKeys);
  if (own?.isOpen !== true) return;
  // This write comes from a `save()`, for which TypeORM has begun a separate transaction (`own`). The library has moved the write into the
  // outer transaction, so the save's rollback can no longer undo it. The outer transaction therefore waits for the save before it commits,
  // and fails if the save was rolled back.
  const [inner, outer] = [own.level, transaction.level];
  const stopWaiting = transaction.waitFor('a transaction beside it', true);
  own.onEnd(() => {
    stopWaiting();
    if (!inner.isUndone || outer.isUndone) return;
    transaction.fail(
      transaction.usageError(
        "a write that had joined it was rolled back. Send it through the transaction's manager",
      ),
    );
  });
}
