import { Logger } from '@nestjs/common';
import { missingMembersText } from '../contracts/private-members.js';
import { PoolWatch } from './pool-watch.js';

/** What the library remembers of one data source or transaction host. Each data layer adds its own members. */
export class TransactionSource {
  /** The views that a locking read can't get current rows from. Undefined until `Snapshot` has asked the database. */
  closedViews: readonly string[] | undefined;
  /** The functions that may write. Undefined until the database was asked. */
  functions: readonly string[] | undefined;
  readonly pool = new PoolWatch();
  /** Warnings name methods, never keys, so there are few. */
  private readonly warnings = new Set<string>();

  warnOnce(warning: string): void {
    if (this.warnings.has(warning)) return;
    this.warnings.add(warning);
    new Logger('DistributedLock').warn(warning);
  }

  /** Does nothing if no private member is missing. `loss`: a sentence that says what doesn't work without them. */
  warnOfMissing(packageName: string, missing: readonly string[], loss: string): void {
    if (missing.length > 0) this.warnOnce(missingMembersText(packageName, missing, loss));
  }
}
