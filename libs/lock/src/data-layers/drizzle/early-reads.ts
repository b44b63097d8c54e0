/**
 * Rejects an **early read** once its locked call has written. That is a read of Drizzle 1.0 that was prepared before the library patched
 * the client, as in a constructor. Its pool is hidden in a closure, so it can't be moved into the call's transaction, and would return the
 * rows from before the call's writes. If such a statement writes, `stray-writes.ts` rejects it even as the call's first write.
 */
import { LockConfigurationError } from '../../contracts/lock-error.js';
import type { Level } from '../../transactions/state/transaction-level.js';
import { processGlobal } from '../../utils/process-global.js';
import { isFirstPatch, wrapMethod } from '../../utils/wrap-method.js';
import { linkOf } from '../shared/injected-client-layer.js';
import { SEND_METHODS } from './client.js';
import type { JoiningLayer } from './patches.js';
import type { OpenStatement, Session } from './private-members.js';
import { isPreparedBy } from './watch.js';

/** The sessions that have a data layer, by their logger, which is all that an early read shows of its session. */
const sessionsByLogger = processGlobal(
  'drizzle-loggers',
  () => new WeakMap<object, readonly { session: Session; layer: JoiningLayer }[]>(),
);

export function guardEarlyReads(session: Session, layer: JoiningLayer): void {
  const sample = session.prepareQuery({ sql: '', params: [] });
  // Before Drizzle 1.0, a statement shows its pool, and `patches.ts` moves it into the transaction.
  if ('client' in sample) return;
  const logger = Object(session.logger) as object;
  sessionsByLogger.set(logger, [...(sessionsByLogger.get(logger) ?? []), { session, layer }]);
  const ofStatements = Object.getPrototypeOf(sample) as object;
  if (!isFirstPatch(ofStatements, 'early reads')) return;
  for (const method of SEND_METHODS) {
    wrapMethod(ofStatements, method, (send, args, self: OpenStatement) => {
      const refusal = refusalOf(self);
      return refusal === undefined ? send(...args) : Promise.reject(refusal);
    });
  }
  wrapMethod(ofStatements, 'iterator', async function* (iterate, args, self: OpenStatement) {
    const refusal = refusalOf(self);
    if (refusal !== undefined) throw refusal;
    yield* iterate(...args) as AsyncIterable<unknown>;
  });
}

/**
 * Returns an error if a statement is an early read that would miss a write. The call fails too, because a method that catches the error
 * would store only a part of its work. A statement that was prepared later has already been replaced by one of the `tx`.
 */
function refusalOf(statement: OpenStatement): Error | undefined {
  for (const { session, layer } of sessionsByLogger.get(statement.logger as object) ?? []) {
    const tx = isPreparedBy(statement, session) ? layer.joined() : undefined;
    const transaction = tx && linkOf(tx).transaction;
    if (transaction?.isOpen !== true || !seesWrites(transaction.level.effective)) continue;
    const refusal = new LockConfigurationError(
      `A prepared statement was refused, because it would run outside the ${transaction.name}, and miss the rows written there. ` +
        'With Drizzle 1.0, a statement that is prepared before the application has started cannot join a transaction. Prepare it when ' +
        "you first use it, as in: this.read ??= this.db.select().from(…).prepare('read'). " +
        'If it need not see those rows, run it in outsideLocks().',
      { key: transaction.firstKey },
    );
    transaction.fail(refusal);
    return refusal;
  }
  return undefined;
}

function seesWrites(level: Level | undefined): boolean {
  return level !== undefined && (level.rows === 'written' || seesWrites(level.parent));
}
