import type { LockTransactions } from '../contracts/lock-transactions.js';
import type { HoldingCall } from '../core/calls/calls-around.js';
import type { CallTransactions, Coordinator } from '../core/calls/coordinator.js';
import type { LockCall } from '../core/calls/lock-call.js';
import { currentFrame, runAt } from '../core/tree/frames.js';
import { foreignPlacement } from '../core/tree/ways-out.js';
import { carriedBy, levelOf } from './carriers.js';
import { isLevelFrame } from './transaction.js';
import { TransactionsOfCall } from './transactions-of-call.js';

/** Connects the calls of one application to its transactions. */
export class TransactionCoordinator implements Coordinator {
  /** @param configured - the `transactions` of `LockModule.forRoot` */
  constructor(private readonly configured?: LockTransactions) {}

  isActive(dataSource?: string): boolean {
    return this.configured?.isActive(dataSource) === true;
  }

  isGivenTransaction({ args }: LockCall): boolean {
    return (args !== undefined && carriedBy(args) !== undefined) || foreignPlacement(args) !== undefined;
  }

  place<T>({ args }: LockCall, start: () => Promise<T>): Promise<T> {
    const carried = args && carriedBy(args);
    const placement = foreignPlacement(args);
    const placed = placement === undefined ? start : (): Promise<T> => placement(start);
    if (carried === undefined) return outsideSuspended(placed);
    return carried.transaction.enter(() => outsideSuspended(placed), false, levelOf(carried));
  }

  transactionsOf(call: HoldingCall): CallTransactions {
    return new TransactionsOfCall(call, this.configured);
  }
}

/**
 * Starts a call outside a transaction that its library has begun and left at once, as `typeorm-transactional` does for
 * `NOT_SUPPORTED`. That shows only a microtask after the begin.
 */
function outsideSuspended<T>(start: () => Promise<T>): Promise<T> {
  const frame = currentFrame();
  if (frame === undefined || !isLevelFrame(frame) || !frame.isEntry) return start();
  const { link } = frame.transaction;
  if (link.isSuspended === undefined) return start();
  return Promise.resolve().then(() =>
    link.isSuspended?.() === true ? runAt(frame.outer, () => outsideSuspended(start)) : start(),
  );
}
