import { currentFrame, holderAround } from '../../core/call-tree/frames.js';
import { effectOf } from '../../sql/statement-effects.js';
import { levelsAround } from '../state/transaction.js';
import type { TransactionSource } from '../state/transaction-source.js';

/**
 * Warns if an option should keep a write out of a transaction that the application has begun, but a locked call makes the write join.
 * Running the write outside is no cure, because it may refer to the call's new rows. Rejecting it is none either, because the option may
 * just be the default of a parameter.
 */
export function warnOfJoinedWrite(source: TransactionSource, statement: string, option: string): void {
  const isInOwnTransaction = levelsAround(source).some(
    ({ node, transaction }) => node.ownsSettings || transaction.begunBy === 'application',
  );
  if (!isInOwnTransaction || effectOf(statement) !== 'rows') return;
  source.warnOnce(
    `${holderAround(currentFrame())?.label ?? 'A locked call'} has sent a write with ${option}. The write still runs in the call's ` +
      'transaction, so a rollback undoes it. If it must survive a rollback, send it in outsideLocks(). Otherwise leave the option out.',
  );
}
