/** The bodies of the patched methods of a `QueryRunner`. `patches.ts` says why each method is patched. */
import type { Readable } from 'node:stream';
import { currentFrame, nodesOf } from '../../../core/call-tree/frames.js';
import { enterManualTransaction, hasKeptHolds } from '../../../core/call-tree/manual-transactions.js';
import { noteProgress } from '../../../core/call-tree/wait-graph.js';
import { plainEndOf } from '../../../sql/sql-text-analysis.js';
import { handleRegistry, type HandleTarget } from '../../../transactions/handle-registry.js';
import { commitGuarded, sendToGate, type Ask } from '../../../transactions/guards/statement-guards.js';
import { Transaction } from '../../../transactions/state/transaction.js';
import { isJoined, recordOf } from '../internals/data-source-record.js';
import { isConnected, sourceOf, textOfQuery, type Runner } from '../internals/private-members.js';
import { withoutProxy } from '../internals/proxy-unwrapping.js';
import { ApplicationLink, applicationLinkOf } from '../joining/application-link.js';
import { senderOf } from '../runners/query-forwarding.js';
import { isSaveOwnCode } from '../runners/runner-data.js';
import { buffered, runnerLinkOf } from '../runners/runner-link.js';
import { discardIfEndTimedOut, warnIfLeftOpen } from '../joining/commit-rollback-timeouts.js';
import { sendUnjoined } from '../joining/query-join-router.js';

/** Calls TypeORM's own method with the original parameters, on any runner and with any text. */
type Native<T> = (runner: Runner, sql: string) => Promise<T>;

/** True while TypeORM's `transaction()` calls `startTransaction()`. A flag is enough, because that happens before the first `await`. */
let isAroundCallback = false;

/**
 * Calls TypeORM's own `transaction(callback)` with a flag set. By that flag, the patched `startTransaction()` knows that TypeORM is
 * calling, and not the application. Only a direct call by the application must be recorded in the caller's async context. With a callback,
 * the library sees which code runs inside the transaction anyway.
 */
export function aroundCallback<T>(begin: () => T): T {
  isAroundCallback = true;
  try {
    return begin();
  } finally {
    isAroundCallback = false;
  }
}

/**
 * Called when the application begins a transaction on this runner. Returns an object that tracks the transaction, in case a lock is taken
 * inside it later.
 *
 * Returns undefined if there is nothing new to track: the transaction is nested, or belongs to a locked call, or the data source is not
 * patched.
 *
 * @param query - TypeORM's original `query` method, without the library's patch
 */
export function noteBegin(
  runner: Runner,
  isolation: string | undefined,
  query: Runner['query'],
): ApplicationLink | undefined {
  const record = recordOf(sourceOf(runner));
  if (runner.isTransactionActive || !record.isPatched || callOf(runner)?.hasEnded === false) return undefined;
  const link = new ApplicationLink(
    record,
    runner,
    isolation ?? record.dataSource.options.isolationLevel,
    query,
    !isAroundCallback,
  );
  const { transaction } = link;
  registerTarget(runner, { transaction });
  if (!isAroundCallback) enterManualTransaction(transaction, record, isConnected(runner) || isSaveOwnCode());
  return link;
}

/** Returns the transaction of a locked call, if `runner` is the one that has taken that call's connection from the pool. */
function callOf(runner: Runner): Transaction | undefined {
  const transaction = handleRegistry.get(runner)?.transaction;
  return transaction?.begunBy === 'lock' ? transaction : undefined;
}

/**
 * Handles each query of a runner. The query first passes the checks that reject a statement which would lose data, and then goes to the
 * transaction or connection in which it must run.
 *
 * @param query - the SQL, or a query object of the driver
 */
export function sendQuery(
  runner: Runner,
  query: string,
  parameters: unknown,
  native: Native<unknown>,
): Promise<unknown> {
  const sql = textOfQuery(query);
  const sender = senderOf(runner);
  const joined = isJoined(sender) ? sender.joinedTransaction : undefined;
  const call = joined === undefined ? callOf(runner) : undefined;
  if (call !== undefined) {
    const { settings, hookSettings } = runnerLinkOf(call);
    if (!hookSettings.hasStarted) {
      settings.noteStart(sql, parameters);
      void hookSettings.intercept(query, parameters);
    }
    return native(runner, sql);
  }
  const route = (): Promise<unknown> => {
    // Fast path: if a locked call has begun this query's transaction, the query was already checked, and is sent at once.
    // The exception is while any transaction from the application's `startTransaction()` keeps a lock (`hasKeptHolds`). The query may then
    // need that transaction's uncommitted writes, which the code below checks.
    if (joined?.begunBy === 'lock' && !hasKeptHolds()) return native(runner, sql);
    const own = applicationLinkOf(sender);
    if (own?.hookSettings.hasStarted === false) own.settings.noteStart(sql, parameters);
    const intercepted = own?.hookSettings.intercept(query, parameters);
    if (intercepted !== undefined) return intercepted;
    const sendOn = (other: Runner) => (text: string) => native(other, text);
    const send = (): Promise<unknown> => own?.receive(sql, sendOn, parameters) ?? native(runner, sql);
    if (currentFrame() === undefined) return send();
    noteProgress(nodesOf(currentFrame()));
    return sendUnjoined({ sql, runner: sender, own: joined ?? own?.transaction, send, sendOn });
  };
  const { family, isPatched } = recordOf(sourceOf(sender));
  if (currentFrame() === undefined || family === undefined || !isPatched) return route();
  const own = sender.isTransactionActive ? applicationLinkOf(sender) : undefined;
  const ask: Ask = (text) => (isJoined(sender) ? sender.sendNow(text) : runner.query(text));
  const sent = { statement: sql, family, own, ask, joined };
  const end = plainEndOf(sql, family);
  if (end === 'ROLLBACK') return route();
  if (end === undefined) {
    // If a locked method sends this query in the application's transaction, the method's locks now last until that transaction ends. The
    // promise needn't be awaited here, because the locks can no longer be released before then.
    void own?.keepLocksOfOutsideCalls()?.catch(() => undefined);
    return sendToGate(sent, route);
  }
  let isSent = false;
  return commitGuarded(sent, () => ((isSent = true), route())).catch(async (error: unknown) => {
    // One of the library's checks has rejected the COMMIT before it was sent. The library rolls back, because the application may release
    // the connection without a rollback.
    if (!isSent) await sendQuery(runner, 'ROLLBACK', undefined, native);
    throw error;
  });
}

export function openStream(runner: Runner, sql: string, native: Native<Readable>): Promise<Readable> {
  const sender = senderOf(runner);
  const joined = isJoined(sender) ? sender.joinedTransaction : undefined;
  if (joined?.begunBy === 'lock' && !hasKeptHolds()) return native(runner, sql);
  const own = applicationLinkOf(sender);
  // If the stream is moved onto the connection of another transaction, it is read into memory. The loop over the stream may send queries on
  // that same connection, and those would wait for the stream.
  const sendOn = (other: Runner) => (text: string) => buffered(native(other, text));
  const send = (): Promise<Readable> =>
    own?.receiveStream(sql, (text) => native(runner, text), sendOn) ?? native(runner, sql);
  return sendUnjoined({ sql, runner: sender, own: joined ?? own?.transaction, send, sendOn });
}

export function releaseRunner(runner: Runner, release: () => Promise<void>): Promise<void> {
  const link = applicationLinkOf(runner);
  if (link === undefined) return release();
  const { isCommitted, isUnderLock, root } = link.transaction;
  // The released runner still refers to its finished transaction. This replaces that reference with a shared placeholder, so that the
  // transaction can be garbage-collected early. V8 collects TypeORM's runners late, and keeping the transaction until then costs about 10
  // microseconds.
  if (isCommitted && !isUnderLock && root.isForgotten) registerTarget(runner, COMMITTED);
  warnIfLeftOpen(runner);
  const returnToPool = (): Promise<void> => {
    discardIfEndTimedOut(runner);
    return release();
  };
  return link.released()?.then(returnToPool) ?? returnToPool();
}

/**
 * A shared placeholder for any transaction that was committed without a lock. A released runner refers to this placeholder, so that its
 * real transaction can be garbage-collected.
 */
const COMMITTED: HandleTarget = { transaction: new Transaction({ begunBy: 'application' }) };
void COMMITTED.transaction.end(true);

function registerTarget(runner: Runner, handleTarget: HandleTarget): void {
  handleRegistry.set(runner, handleTarget).set(runner.manager ?? runner, handleTarget);
  const plain = withoutProxy(runner);
  if (plain !== runner) handleRegistry.set(plain, handleTarget);
}
