/**
 * Chooses the error for a call whose key names a table row that doesn't exist. Only `typeormLock()` has such keys. The strategy doesn't
 * know which method is calling, so it attaches a {@link MissingRow} to its error, and the warning with the method's name is logged here.
 */
import { Logger } from '../../utils/logger.js';
import { processGlobal } from '../../utils/process-global.js';
import { LogThrottle } from '../../utils/log-throttle.js';

/** What a strategy adds to its `LockTargetNotFoundError`. */
export interface MissingRow {
  /**
   * Creates the application's own error for a missing table row, from the option `notFound`. Returns undefined if that option is not set.
   */
  ownError(): Error | undefined;
  /** A warning to log if the key's value can't be stored in its column at all. The name of the method is put in front of this text. */
  readonly warning?: string;
}

const missingRows = processGlobal('missing-rows', () => new WeakMap<object, MissingRow>());

export function withMissingRow(error: Error, row: MissingRow): Error {
  missingRows.set(error, row);
  return error;
}

export class MissingRows {
  private readonly once = new LogThrottle(Infinity);

  /** Returns the error to throw for a method that got no lock: the application's `notFound` error for a missing row, or else `error`. */
  errorFor(label: string, error: unknown): unknown {
    const row = missingRows.get(error as object);
    if (row?.warning !== undefined && this.once.allows(label))
      new Logger('DistributedLock').warn(`${label} ${row.warning}`);
    return row?.ownError() ?? error;
  }
}
