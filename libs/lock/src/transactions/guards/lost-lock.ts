/**
 * Keeps a call without a transaction from beginning to write once it knows that it has lost its lock. The next holder may have read
 * and written by then, and a value from before the loss would undo that.
 *
 * Only the first write is refused. After a stored debit, a refused credit would leave half of the method's work.
 */
import { LockLostError } from '../../contracts/lock-error.js';
import { sharedByCopies } from '../../contracts/shared-by-copies.js';
import { callsAround, type HoldingCall } from '../../core/calls/calls-around.js';
import { currentFrame } from '../../core/tree/frames.js';
import { askWhichWrite, SURE_WRITE, writeOf, type OwnTransaction, type Refusal, type Sent } from './sent.js';

/** What each call has stored, and what the COMMIT of each own transaction would store: see `writeOf`. */
const writesOf = sharedByCopies('writes', () => new WeakMap<HoldingCall | OwnTransaction, Set<string>>());

export function refusalOfFirstWrite(sent: Sent): Refusal {
  const calls = callsWithoutWrite();
  const write = calls.length === 0 ? undefined : writeOf(sent);
  if (write === undefined) return undefined;
  const { own, isJoined } = sent;
  return admit([write], calls, sent, own === undefined || isJoined === true ? calls : [own]);
}

/** The writes of an own transaction are stored only now. */
export function refusalOfFirstCommit(sent: Omit<Sent, 'statement'>): Refusal {
  const writes = sent.own && writesOf.get(sent.own);
  if (writes === undefined) return undefined;
  const calls = callsWithoutWrite();
  return admit([...writes], calls, sent, calls);
}

function callsWithoutWrite(): readonly HoldingCall[] {
  // A strategy may keep its locks in the application's database.
  if (currentFrame()?.isAskingStore === true) return [];
  return callsAround().filter((call) => !call.isDone && writesOf.get(call)?.has(SURE_WRITE) !== true);
}

/** @param owners - those who have these writes, unless they are refused */
function admit(
  writes: readonly string[],
  calls: readonly HoldingCall[],
  sent: Omit<Sent, 'statement'>,
  owners: readonly (HoldingCall | OwnTransaction)[],
): Refusal {
  const note = (): undefined => {
    for (const owner of owners)
      writesOf.set(
        owner,
        writes.reduce((all, write) => all.add(write), writesOf.get(owner) ?? new Set<string>()),
      );
  };
  const lost = calls.find(({ isLost, options }) => isLost && options.whenLost === 'throw');
  // A transactional call fails by itself, and is rolled back.
  if (lost === undefined || (sent.isJoined === true && lost.options.transaction !== false)) return note();
  const earlier = [...(writesOf.get(lost) ?? [])];
  if (earlier.length === 0 && writes.includes(SURE_WRITE)) return refusalAfter(lost);
  return askWhichWrite(sent).then((isWrite) =>
    writes.some(isWrite) && !earlier.some(isWrite) ? refusalAfter(lost) : note(),
  );
}

function refusalAfter({ signal }: HoldingCall): Error {
  const loss = signal.reason as Error;
  if (!(loss instanceof LockLostError)) return loss;
  const { key, strategy, reason } = loss;
  const remedy =
    "To store such a write anyway, as the record of a payment, send it in outsideLocks(), or set whenLost: 'ignore'.";
  const context = { key, strategy, remedy, cause: loss };
  return new LockLostError(`${reason}. The call's first write was refused`, context);
}
