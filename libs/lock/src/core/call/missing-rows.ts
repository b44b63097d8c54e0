/** Answers a call whose key names a row that doesn't exist. Only `typeormLock()` has such keys, and only a call knows its method. */
import { Logger } from '../../utils/logger.js';
import { processGlobal } from '../../utils/process-global.js';
import { callsAround } from './holding-call.js';
import { Throttle } from '../../utils/log-throttle.js';

/** What a strategy adds to its `LockTargetNotFoundError`. */
export interface MissingRow {
  /** Makes the error of the resource's option `notFound`. Returns undefined without that option. */
  ownError(): Error | undefined;
  /** Set if the key's column can't hold its value. It continues a sentence that begins with the name of the method. */
  readonly warning?: string;
}

const missingRows = processGlobal('missing-rows', () => new WeakMap<object, MissingRow>());

export function withMissingRow(error: Error, row: MissingRow): Error {
  missingRows.set(error, row);
  return error;
}

/**
 * Notes that the calls around the running code get this error of the application instead of a `LockError`. They then roll back as
 * after that, even if `noRollbackFor` lists its class. Otherwise `notFound` would commit half of a transfer to a missing account.
 */
export function inPlaceOfLockError(error: Error): Error {
  for (const call of callsAround()) (call.notFoundErrors ??= new Set()).add(error);
  return error;
}

export class MissingRows {
  private readonly once = new Throttle(Infinity);

  /** The error for the caller of a method that has got no lock. */
  errorFor(label: string, error: unknown): unknown {
    const row = missingRows.get(error as object);
    if (row?.warning !== undefined && this.once.allows(label))
      new Logger('DistributedLock').warn(`${label} ${row.warning}`);
    return row?.ownError() ?? error;
  }
}
