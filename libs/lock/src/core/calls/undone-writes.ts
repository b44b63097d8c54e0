/**
 * A login that counts a wrong password and then throws undoes its count, and never locks anyone out. No rule can tell that from an
 * ordinary rollback, so it is logged.
 */
import { HttpException } from '@nestjs/common';
import { Logger } from '../../contracts/logger.js';
import type { LockedCall } from './locked-call.js';
import { Throttle } from './throttle.js';

const REFUSALS: readonly number[] = [401, 403, 429];

export class UndoneWrites {
  private readonly once = new Throttle(Infinity);
  /** An error passes all calls around the one that has thrown it. */
  private readonly seen = new WeakSet<HttpException>();

  /** Takes a call that has failed. */
  note(call: LockedCall, error: unknown): void {
    if (!(error instanceof HttpException) || !REFUSALS.includes(error.getStatus())) return;
    if (!call.transactions.hasWritten || this.seen.has(error)) return;
    this.seen.add(error);
    if (!this.once.allows(call.label)) return;
    new Logger('DistributedLock').warn(
      `${call.label} has written, and then thrown status ${error.getStatus()}, so its writes were undone. If one must stay, such as a ` +
        'count of wrong passwords, return the refusal and throw in the caller: see docs/guides/after-the-commit.md#keep-a-write-when-you-refuse.',
    );
  }
}
