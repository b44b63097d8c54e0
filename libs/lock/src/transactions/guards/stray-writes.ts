/**
 * Rejects a **stray write**: a write of a call with `transaction: true` that misses the call's transaction, so that a rollback would not
 * undo it. It happens in two ways:
 * - The method writes through a copy (a fork) of the call's database client.
 * - The method writes through the client itself, although only queries on `tx` run in the transaction.
 *
 * A write through a second, separate client is allowed, because it is often meant to outlive a rollback, as a log entry is.
 */
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { currentFrame } from '../../core/call-tree/frames.js';
import { levelAround, levelsAround, type LevelFrame } from '../state/transaction.js';
import { effectOf } from '../../sql/statement-effects.js';
import type { SentStatement } from './sent-statement.js';

/**
 * Returns an error if a transactional call writes through its own database client, but outside its transaction, where a rollback would not
 * undo the write. The call fails too, because a listener or logger may swallow the error, and the call would then succeed without that row.
 */
export function refusalOfStrayWrite(sent: SentStatement): Error | undefined {
  if (sent.isFromClient === undefined || currentFrame()?.isStoreRequest === true) return undefined;
  const mustJoin = (level: LevelFrame): boolean => {
    const { source, family } = level.transaction.link;
    if (!level.joinsAllQueries || !level.transaction.isOpen || family === undefined) return false;
    return (
      source?.client !== undefined &&
      sent.isFromClient?.(source.client) === true &&
      !source.isSuspended &&
      levelAround(source) === level
    );
  };
  const transaction = levelsAround().find(mustJoin)?.transaction;
  if (transaction === undefined || effectOf(sent.statement) !== 'rows') return undefined;
  const refusal = new LockConfigurationError(
    `A write was refused, because it would run outside the ${transaction.name}, and a rollback would not undo it. Send it through ` +
      `${transaction.wording.joining ?? 'the injected client'}. If it must outlive a rollback, send it with outsideLocks().`,
    { key: transaction.firstKey },
  );
  transaction.fail(refusal);
  return refusal;
}
