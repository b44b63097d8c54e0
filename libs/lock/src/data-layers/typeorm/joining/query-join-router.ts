/**
 * Decides where a query runs if code inside a transaction sends it on another connection, for example through an injected repository. On
 * that connection, the query could miss the writes of a locked method, or wait for their rows until the commit. So such a query joins the
 * transaction whose locked writes it needs. A write that belongs to another transaction never joins, because it must survive a rollback of
 * this one. All other queries are sent unchanged.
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
 * The runners that have changed a setting of their own, such as a tenant. Their queries can't join, because they would get the tenant of
 * the other transaction's connection.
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
 * Looks for transactions with locks around the running code, and decides whether the query joins one, is rejected, or is sent unchanged.
 */
function sendInLevels<T>(query: UnjoinedQuery<T>): Promise<T> {
  const { sql, runner, own, send } = query;
  if (own?.begunBy === 'lock') return send();
  const others = otherLevels(own);
  if ((others.length === 0 && own?.hasLocks !== true) || CONTROL.test(sql)) return send();
  const record = recordOf(sourceOf(runner));
  const isTransactional = own?.frame?.joinsAllQueries === true;
  // The code may also be inside a transactional call on another data source, even if that call began inside the query's own transaction.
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
  // A query can join only the nearest transaction, so a read that needs the writes of a farther one is refused.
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
 * Sends the query of a call that has borrowed its key from a manual transaction. The query may join that transaction, unless it is also
 * inside another transaction with locks.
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
 * Sends a query whose code is inside an application's transaction with locks. The query joins that transaction if it needs the locked
 * writes, and otherwise stays on its own connection.
 */
function sendBeside<T>(query: UnjoinedQuery<T>, around: ApplicationLink): Promise<T> {
  const { sql, runner, own, send, sendOn } = query;
  const { source, lockedWrites } = around;
  const { functions = [] } = source;
  const reads = isRead(sql) && !mayCall(sql, functions);
  const isTransactional = own?.frame?.joinsAllQueries === true;
  // The transaction is lost, so the server has already undone the writes that this read would need.
  if (reads && around.transaction.isLost) return send();
  // The query of a transactional call can't join, because that call's writes belong to its own transaction.
  const keys = isTransactional && isApplicationLink(own.link) ? own.link.laterKeys : [];
  const hasSettings = withSettings.has(runner);
  const missed = missedKey(sql, hasSettings && reads ? [...keys, ...around.laterKeys] : keys, around);
  if (missed !== undefined) return Promise.reject(missedWritesError(missed));
  // Under a lock, a SELECT that calls a function is treated as a read, because it may be one, and must then see writes to unknown tables.
  const mayRead = !hasSettings && (reads || (isRead(sql) && around.laterKeys.length > 0));
  const isIndependent =
    !mayRead &&
    (hasSettings ||
      (own?.isOpen === true && !isInSaveBesideTransaction()) ||
      around.isSuspended?.() === true);
  // For an independent write on PostgreSQL, foreign keys don't matter, because their check doesn't wait for an update of the referenced
  // row.
  const byForeignKey = !isIndependent || around.family !== 'postgres';
  const isNeeded =
    !isTransactional &&
    !(hasSettings && reads) &&
    needsLockedWrites(source.dataSource, sql, lockedWrites, byForeignKey);
  // A table is unknown if its name can't be parsed, such as `"order-items"`. Once a method without `transaction: true` has written one
  // through the transaction's manager, any later read may need that write, so all reads join. Writes don't.
  const mayBeNeeded = !isTransactional && mayRead && lockedWrites?.hasUnknownTables === true;
  if (!isNeeded && !mayBeNeeded) {
    const isOpen = !isTransactional && around.transaction.isOpen;
    // The query stays outside. But a method that has read an unknown table in the transaction may not update that table outside, because
    // values from uncommitted rows could survive a rollback. A table with a plain name counts as the same table only if the SQL of the
    // unknown write has that name as a word, as `"order-items"` has `order` and `items`.
    const continued = around.laterKeys.find((key) => isOpen && lockedWrites?.mayBeContinuedBy(sql, key));
    if (continued !== undefined) return Promise.reject(uncommittedReadError(continued));
    if (!reads && around.family === 'mysql') around.snapshot.noteWriteOutside();
    return around.family === 'postgres' ? failIfBlocked(runner, send, around, USE_MANAGER) : send();
  }
  if (isIndependent && around.transaction.isOpen) {
    const { transaction } = around;
    const { level, firstKey } = transaction;
    // The write first waits a moment for the transaction's end. The transaction's code may not be awaiting this write, as an event's sender
    // doesn't await a listener, and the write must not fail that code then.
    return transaction.endsSoon().then((hasEnded) => {
      if (transaction.isCommitted) return send();
      throw hasEnded ? independentWriteError(firstKey) : level.refuse(independentWriteError(firstKey));
    });
  }
  // With an outdated snapshot on MySQL and MariaDB, a joined read locks its rows, in any table. So a later update of that table must join
  // too, because those locks would block it on another connection.
  if (mayRead) lockedWrites?.noteJoinedRead(sql, around.laterKeys, around.snapshot.isOld);
  else noteJoinedWrite(around, own, sql);
  const inside = (text: string): Promise<T> => {
    const sendJoined = (): Promise<T> => sendOn(around.runner)(text);
    return around.joinedFailures?.watch(sql, sendJoined) ?? sendJoined();
  };
  return around.query(sql, inside, (readOnly) => (readOnly === undefined ? send() : sendOn(readOnly)(sql)));
}

/** The levels of other transactions with locks around the running code. */
function otherLevels(own: Transaction | undefined): readonly LevelFrame[] {
  const levels: LevelFrame[] = [];
  for (const frame of levelsAround()) {
    const { transaction } = frame;
    // Only the transactions outside the query's own transaction count.
    if (transaction === own) levels.length = 0;
    else if (transaction.hasLocks && transaction.link.source !== undefined) levels.push(frame);
  }
  return levels;
}

/**
 * Whether a query on another connection would miss the writes to these tables, or would wait for them. That is so if the query names one of
 * the tables.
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

/** Records a write that has joined the transaction. Later queries of the same table then join too, or they would miss the write's rows. */
function noteJoinedWrite(around: ApplicationLink, own: Transaction | undefined, sql: string): void {
  const { transaction } = around;
  around.lockedWrites?.note(sql, around.laterKeys);
  if (own?.isOpen !== true) return;
  // The write belongs to a `save()` with its own transaction, whose rollback can't undo the write any more. So the outer transaction waits
  // for that save, and fails if the save is rolled back.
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
