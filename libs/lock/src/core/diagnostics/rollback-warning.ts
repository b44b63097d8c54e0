/**
 * A login that counts a wrong password and then throws undoes its count, and never locks anyone out. No rule can tell that from an
 * ordinary rollback, so it is logged, once per method. So is a `noRollbackFor` that another rollback has made useless.
 */
import { HttpException } from '@nestjs/common';
import { Logger } from '../../utils/logger.js';
import type { CallTransactions } from '../call/transaction-port.js';
import { Throttle } from '../../utils/log-throttle.js';

const REFUSALS: readonly number[] = [401, 403, 429];

const PAGE = 'docs/guides/after-the-commit.md#keep-a-write-when-you-refuse';

/** Where the other rollback was, and how to end it. */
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

/** What the warnings need of a locked call whose method has ended. */
interface EndedCall {
  readonly label: string;
  readonly transactions: CallTransactions;
  readonly notFoundErrors: ReadonlySet<unknown> | undefined;
}

export class RollbackWarning {
  private readonly once = new Throttle(Infinity);
  /** An error passes all calls around the one that has thrown it. */
  private readonly seen = new WeakSet<HttpException>();

  /** Takes a call that has failed. */
  note(call: EndedCall, error: unknown, isBatch: boolean): void {
    if (!(error instanceof HttpException) || !REFUSALS.includes(error.getStatus())) return;
    if (!call.transactions.hasWritten || this.seen.has(error) || call.notFoundErrors?.has(error) === true)
      return;
    this.seen.add(error);
    this.warn(
      call,
      `has written and then thrown status ${error.getStatus()}, so its writes were undone. If they must stay, such as a count of ` +
        `wrong passwords, ${isBatch ? 'return the refusal as the result of its item' : howToList(error)}`,
    );
  }

  /** Takes a call that has ended with an error of its `noRollbackFor`. */
  noteListed(call: EndedCall, error: unknown): void {
    if (error instanceof HttpException && call.transactions.hasWritten) this.seen.add(error);
    void call.transactions.otherRollback().then((where) => {
      if (where !== undefined)
        this.warn(call, `has thrown an error that is listed in noRollbackFor, but ${OTHER_ROLLBACKS[where]}`);
    });
  }

  private warn({ label }: EndedCall, what: string): void {
    if (this.once.allows(label)) new Logger('DistributedLock').warn(`${label} ${what}. See ${PAGE}.`);
  }
}

/** Nest has no class for status 429. Listing `HttpException` itself would also commit after a status 500. */
function howToList({ constructor }: HttpException): string {
  const [subclass, name] =
    constructor === HttpException
      ? ['throw your own subclass of HttpException, and ', 'YourException']
      : ['', constructor.name];
  return `${subclass}add { noRollbackFor: [${name}] } to the options of each lock of the method`;
}
