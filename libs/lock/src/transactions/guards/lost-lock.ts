/**
 * Keeps a call without a transaction from beginning to write once it knows that it has lost its lock. The next holder may have read
 * and written by then, and a value from before the loss would undo that.
 *
 * Only the first write is refused. After a stored debit, a refused credit would leave half of the method's work.
 */
import { LockLostError } from '../../contracts/lock-error.js';
import { callsAround, type HoldingCall } from '../../core/calls/calls-around.js';
import { mayStoreRows, plainEndOf } from '../../sql/statements.js';
import { isJoined, recordOf } from '../../data-layers/typeorm/data-source-record.js';
import { sourceOf, type Runner } from '../../data-layers/typeorm/private-members.js';

/** The calls that have stored a write. */
const writers = new WeakSet<HoldingCall>();

/** The runners whose open transaction has a write that its COMMIT would store. */
const withPendingWrite = new WeakSet<Runner>();

/** Takes each statement of a locked call. Returns its refusal, if it is or commits the first write of a call that has lost its lock. */
export function refusalOfFirstWrite(sql: string, runner: Runner): Error | undefined {
  const calls = callsAround().filter((call) => !call.isDone && !writers.has(call));
  if (calls.length === 0) return undefined;
  const { family, isPatched } = recordOf(sourceOf(runner));
  if (family === undefined || !isPatched) return undefined;
  const end = plainEndOf(sql, family);
  const isWrite =
    end === undefined ? mayStoreRows(sql, family) : withPendingWrite.delete(runner) && end === 'COMMIT';
  if (!isWrite) return undefined;
  const lost = calls.find(({ isLost, options }) => isLost && options.whenLost === 'throw');
  // A transactional call fails by itself, and is rolled back.
  if (lost !== undefined && (!isJoined(runner) || lost.options.transaction === false))
    return refusalAfter(lost.signal.reason as Error);
  if (end === undefined && runner.isTransactionActive && !isJoined(runner)) withPendingWrite.add(runner);
  else for (const call of calls) writers.add(call);
  return undefined;
}

function refusalAfter(loss: Error): Error {
  if (!(loss instanceof LockLostError)) return loss;
  const { key, strategy, reason } = loss;
  const remedy =
    "To store such a write anyway, as the record of a payment, send it in outsideLocks(), or set whenLost: 'ignore'.";
  return new LockLostError(`${reason}. The call's first write was refused`, {
    key,
    strategy,
    remedy,
    cause: loss,
  });
}
