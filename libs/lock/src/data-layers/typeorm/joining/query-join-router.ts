/**
 * Decides where a query runs if code inside a transaction sends it on another connection, for example through an injected repository. On
 * that connection, the query could miss the writes of a locked method, or wait for their rows until the commit. So if the query needs what
 * a locked method has written in a transaction, it **joins** that transaction: the library sends it on that transaction's connection
 * instead. A write that belongs to another transaction never joins, because it must survive a rollback of this one. All other queries are
 * sent unchanged.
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
  /** The transaction on the query's own connection, if there is one. */
  readonly own: Transaction | undefined;
  readonly send: () => Promise<T>;
  readonly sendOn: SendOn<T>;
}

/** What TypeORM sends to begin and end a transaction. */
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
 * Looks for transactions with locks around the running code, and decides whether the query is moved onto the connection of one of them, is
 * rejected, or is sent unchanged.
 */
function sendInLevels<T>(query: UnjoinedQuery<T>): Promise<T> {
  const { sql, runner, own, send } = query;
  if (own?.begunBy === 'lock') return send();
  const others = otherLevels(own);
  if ((others.length === 0 && own?.hasLocks !== true) || CONTROL.test(sql)) return send();
  const record = recordOf(sourceOf(runner));
  const isTransactional = own?.frame?.joinsAllQueries === true;
  // The running code may also be inside a locked method whose transaction is on another data source. That method counts here, even if it
  // was called inside the query's own transaction.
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
 * Sends the query of a locked call whose key is already held by a transaction around it, which was begun with `startTransaction()`. The
 * query may be moved into that transaction, to see its uncommitted writes. It is not moved if it is also inside another transaction with
 * locks, or if the call may not belong to that transaction. It is then rejected if it would miss those writes.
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

/** Calls `next` once the library knows which stored functions may write. The database is queried only if that matters for this query. */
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
 * Sends a query whose code is inside an application's transaction with locks. The query is moved into that transaction if it needs what
 * locked methods have written there, and otherwise stays on its own connection.
 */
function sendBeside<T>(query: UnjoinedQuery<T>, around: ApplicationLink): Promise<T> {
  const { sql, runner, own, send, sendOn } = query;
  const { source, lockedWrites } = around;
  const { functions = [] } = source;
  const reads = isRead(sql) && !mayCall(sql, functions);
  const isTransactional = own?.frame?.joinsAllQueries === true;
  // The outer transaction is lost, so the server has already undone its writes. The read has nothing to miss, and stays on its own
  // connection.
  if (reads && around.transaction.isLost) return send();
  // If a locked method with a transaction of its own sends the query, the query can't be moved into the outer transaction, because the
  // method's writes belong to its own. So a read is rejected below if it would miss what the outer transaction has written under the same
  // key.
  const keys = isTransactional && isApplicationLink(own.link) ? own.link.laterKeys : [];
  const hasSettings = withSettings.has(runner);
  const missed = missedKey(sql, hasSettings && reads ? [...keys, ...around.laterKeys] : keys, around);
  if (missed !== undefined) return Promise.reject(missedWritesError(missed));
  // Inside a locked call, a SELECT that calls a stored function is treated as a possible read. Like any read, it must then see the outer
  // transaction's writes, even those whose table the library couldn't tell from the SQL.
  const mayRead = !hasSettings && (reads || (isRead(sql) && around.laterKeys.length > 0));
  const isIndependent =
    !mayRead &&
    (hasSettings ||
      (own?.isOpen === true && !isInSaveBesideTransaction()) ||
      around.isSuspended?.() === true);
  // A write may be blocked if its foreign key refers to a row that the outer transaction has updated. PostgreSQL doesn't wait for such an
  // update. So foreign keys are ignored there for a write that must stay on its own connection (`isIndependent`).
  const byForeignKey = !isIndependent || around.family !== 'postgres';
  const isNeeded =
    !isTransactional &&
    !(hasSettings && reads) &&
    needsLockedWrites(source.dataSource, sql, lockedWrites, byForeignKey);
  // The library can't parse every table name, for example `"order-items"`. Suppose that a locked method without `transaction: true` has
  // written such a table through the outer transaction's manager. Any later read may need that write, so all reads are moved into the
  // transaction. Writes are not.
  const mayBeNeeded = !isTransactional && mayRead && lockedWrites?.hasUnknownTables === true;
  if (!isNeeded && !mayBeNeeded) {
    const isOpen = !isTransactional && around.transaction.isOpen;
    // The query stays on its own connection, with one exception. A locked method may have read uncommitted rows of a table whose name the
    // library can't parse, such as `"order-items"`. Its update of that table on another connection is rejected, because values from those
    // rows could survive a rollback. If the update has a plain table name, it is rejected only if that name is a word in the SQL of the
    // uncommitted write, as `order` and `items` are here.
    const continued = around.laterKeys.find((key) => isOpen && lockedWrites?.mayBeContinuedBy(sql, key));
    if (continued !== undefined) return Promise.reject(uncommittedReadError(continued));
    if (!reads && around.family === 'mysql') around.snapshot.noteWriteOutside();
    return around.family === 'postgres' ? failIfBlocked(runner, send, around, USE_MANAGER) : send();
  }
  if (isIndependent && around.transaction.isOpen) {
    const { transaction } = around;
    const { level, firstKey } = transaction;
    // This write needs rows of the outer transaction, but can't be moved into it, for example because it has a transaction of its own.
    // Before it is rejected, it waits a moment for the outer transaction's end. The outer code may not be awaiting the write, as an event's
    // sender doesn't await a listener, and must not fail because of it.
    return transaction.endsSoon().then((hasEnded) => {
      if (transaction.isCommitted) return send();
      throw hasEnded ? independentWriteError(firstKey) : level.refuse(independentWriteError(firstKey));
    });
  }
  // The query is moved into the outer transaction, and that is recorded. If that transaction's snapshot is outdated, on MySQL and MariaDB,
  // a read there locks its rows, in any table. So a later update of that table must be moved too, because those locks would block it on
  // another connection.
  if (mayRead) lockedWrites?.noteJoinedRead(sql, around.laterKeys, around.snapshot.isOld);
  else noteJoinedWrite(around, own, sql);
  const inside = (text: string): Promise<T> => {
    const sendJoined = (): Promise<T> => sendOn(around.runner)(text);
    return around.joinedFailures?.watch(sql, sendJoined) ?? sendJoined();
  };
  return around.query(sql, inside, (readOnly) => (readOnly === undefined ? send() : sendOn(readOnly)(sql)));
}

/** Returns the transactions and savepoints around the running code that have locks, apart from the query's `own` transaction. */
function otherLevels(own: Transaction | undefined): readonly LevelFrame[] {
  const levels: LevelFrame[] = [];
  for (const frame of levelsAround()) {
    const { transaction } = frame;
    // The list goes from the inside out. What was begun inside the query's own transaction is dropped, because only the transactions around
    // it count.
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
  // In a simple write to one table, all other words are columns, so they are not compared with the names of the tables.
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
 * Finds one of the `keys` under which the outer transaction has written a table that this query reads. Other connections can't see those
 * rows until that transaction's COMMIT has its response.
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
  // The write belongs to a `save()` with its own transaction, but was moved into the outer transaction, where the save's rollback can't
  // undo it. So the outer transaction waits for that save, and fails if the save is rolled back.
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
