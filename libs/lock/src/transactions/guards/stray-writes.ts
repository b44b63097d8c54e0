/**
 * Rejects a **stray write**: one that a transactional call sends through its own client, but outside its transaction, so that a rollback
 * would not undo it. Such a write comes from a fork of the client, or from the client itself where only a `tx` joins the transaction.
 *
 * A write through a second client is allowed, because it is often meant to outlive a rollback, as the write of a log is.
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
