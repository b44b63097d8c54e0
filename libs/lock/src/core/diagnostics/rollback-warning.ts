/**
 * Warns of rollbacks that the developer probably didn't intend. For example, a login counts a wrong password and then throws a 401. The
 * rollback undoes the count, so nobody is ever locked out. No rule can tell that from an intended rollback, so it is only logged, once per
 * method. The same goes for a `noRollbackFor` that has no effect, because another transaction rolled the writes back, or because
 * `notFound` has returned the same error.
 */
import { HttpException } from '@nestjs/common';
import type { LockOptions } from '../../contracts/options/lock-options.js';
import { isListed, isNewMiss, isConstantOfMisses } from '../../contracts/options/no-rollback-for.js';
import { Logger } from '../../utils/logger.js';
import type { CallTransactions } from '../call/transaction-port.js';
import { LogThrottle } from '../../utils/log-throttle.js';

const REFUSALS: readonly number[] = [401, 403, 429];

const PAGE = 'docs/guides/after-the-commit.md#keep-a-write-when-you-refuse';

/**
 * Warning texts for a `noRollbackFor` that had no effect, because another transaction rolled the writes back. That transaction was either
 * `inside` the locked call, or `around` it.
 */
const OTHER_ROLLBACKS = {
  inside:
    'its writes were undone anyway: the error first passed through a transaction inside the call, which rolled back. If that is ' +
    '@Transactional() or dataSource.transaction() on or inside the method, remove it, because the lock already begins a ' +
    'transaction. If it is another locked method, give that method the same noRollbackFor',
  around:
    'its writes were undone anyway: the error then passed through the transaction around the call, which rolled back. ' +
    'If that is @Transactional() or dataSource.transaction(), remove it. If it is another locked method, give that ' +
    'method the same noRollbackFor',
};

const REUSED_ERROR =
  'has thrown an error that is listed in noRollbackFor, but its writes were undone: notFound has returned the same object ' +
  'meanwhile, perhaps for another call. Create a new error each time, as in notFound: () => new NotFoundException()';

/** A locked call whose method has ended. Its `transactions` tell whether the call wrote something, and whether the writes were undone. */
interface EndedCall {
  readonly label: string;
  readonly options: Pick<LockOptions, 'noRollbackFor'>;
  readonly missesBefore: number;
  readonly transactions: CallTransactions;
}

export class RollbackWarning {
  private readonly once = new LogThrottle(Infinity);
  /** The errors that were already handled here. An error passes through all outer locked calls, but should cause only one warning. */
  private readonly seen = new WeakSet<HttpException>();

  /** Called when a call has failed. Warns if the call wrote something and then threw a 401, 403 or 429. */
  note(call: EndedCall, error: unknown, isBatch: boolean): void {
    if (isNewMiss(error, call.missesBefore)) return this.noteMiss(call, error);
    if (!(error instanceof HttpException) || !REFUSALS.includes(error.getStatus())) return;
    if (!call.transactions.hasWritten || this.seen.has(error)) return;
    this.seen.add(error);
    this.warn(
      call,
      `has written and then thrown status ${error.getStatus()}, so its writes were undone. If they must stay, such as a count of ` +
        `wrong passwords, ${isBatch ? 'return the refusal as the result of its item' : howToList(error)}`,
    );
  }

  /** Called when a call has thrown an error that its `noRollbackFor` lists. Warns if another rollback undid the writes anyway. */
  noteListed(call: EndedCall, error: unknown): void {
    if (error instanceof HttpException && call.transactions.hasWritten) this.seen.add(error);
    void call.transactions.otherRollback().then((where) => {
      if (where !== undefined)
        this.warn(call, `has thrown an error that is listed in noRollbackFor, but ${OTHER_ROLLBACKS[where]}`);
    });
  }

  /** A missing row is meant to roll the call back. But if its error is a constant, the row may have been another call's. */
  private noteMiss(call: EndedCall, error: unknown): void {
    if (isConstantOfMisses(error) && isListed(error, call.options) && call.transactions.hasWritten)
      this.warn(call, REUSED_ERROR);
  }

  private warn({ label }: EndedCall, what: string): void {
    if (this.once.allows(label)) new Logger('DistributedLock').warn(`${label} ${what}. See ${PAGE}.`);
  }
}

/**
 * The advice on what to put into `noRollbackFor`. Nest has no exception class for status 429, so applications throw `HttpException` itself.
 * Listing that class would also commit after a status 500, so the advice is to write a subclass.
 */
function howToList({ constructor }: HttpException): string {
  const [subclass, name] =
    constructor === HttpException
      ? ['throw your own subclass of HttpException, and ', 'YourException']
      : ['', constructor.name];
  return `${subclass}add { noRollbackFor: [${name}] } to the options of each lock of the method`;
}
