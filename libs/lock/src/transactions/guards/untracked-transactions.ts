/** Rejects a locked call inside a transaction whose commit the library can't see. The lock would be released before that commit. */
import type { LockDefaults } from '../../contracts/options/lock-options.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { storedKey } from '../../contracts/keys/stored-key.js';
import { callsAround } from '../../core/call/holding-call.js';
import type { CallSpec } from '../../core/call/call-spec.js';
import { levelAround } from '../state/transaction.js';

/**
 * Returns the error for a locked call inside a transaction whose commit the library can't see. The lock would be released before that
 * commit, and the next holder would read old rows.
 *
 * Returns undefined if that does no harm, for example because the lock is shared, or an outer call already holds all the keys.
 */
export function refusalInUntracked(
  { keys, label, options }: CallSpec,
  defaults?: LockDefaults,
): Error | undefined {
  if (levelAround() !== undefined || options.shared === true || (options.limit ?? 1) > 1) return undefined;
  const held = new Set(callsAround().flatMap(({ holds }) => holds.map(({ granted }) => granted.key)));
  const normalize = options.normalize ?? defaults?.normalize;
  const key = keys.find((each) => !held.has(each) && !held.has(storedKey(each, { normalize })));
  if (key === undefined) return undefined;
  return new LockConfigurationError(
    `${label} is inside a transaction whose commit the library can't see, so its lock would end before that. ` +
      'Take the lock first, and begin the transaction inside the method. Or make its client a provider, and use a callback.',
    { key },
  );
}
