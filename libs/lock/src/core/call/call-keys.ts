/** Validates, normalizes and sorts the keys of a call. All calls take their keys in the same order, which prevents deadlocks. */
import type { LockOptions } from '../../contracts/options/lock-options.js';
import { LockConfigurationError, LockKeyError } from '../../contracts/lock-error.js';
import { checkKey, resourceOf } from '../../contracts/keys/lock-key.js';
import type { LockStrategy } from '../../contracts/lock-strategy.js';
import { storedKey } from '../../contracts/keys/stored-key.js';
import { currentFrame, isCall } from '../call-tree/frames.js';
import type { CallSpec } from './call-spec.js';
import type { RowStrategy } from '../../contracts/internal/strategy-capabilities.js';

/** A key that a call takes. */
export interface CallKey {
  /** The normalized key, which is sent to the store. */
  readonly key: string;
  /** The key as the application wrote it. The caller, the lease and the events show this spelling. */
  readonly typed: string;
}

/** A call acquires its keys one after another, so a call with many more keys would outlast any `waitTime`. */
const MAX_KEYS_PER_CALL = 10_000;

/**
 * The deepest nesting of locked calls. Each call inspects all calls around it, so the time of a recursion grows with the square of its
 * depth.
 */
const MAX_NESTED_CALLS = 5_000;

/**
 * Validates a call's keys, and returns them as the caller spelled them, sorted and without duplicates.
 *
 * @throws {LockKeyError} a key can't be locked, or there are too many.
 * @throws {LockConfigurationError} there is no key, or the call is nested too deeply.
 */
export function typedKeys({ keys: given, label }: CallSpec): readonly string[] {
  checkNesting(label);
  const keys = distinctKeys(given, label);
  keys.forEach(checkKey);
  if (keys.length === 0) throw new LockConfigurationError('There is no key to lock: name at least one.');
  return keys.length === 1 ? keys : keys.toSorted();
}

/**
 * Removes the duplicates from a list of keys. Call this before you check each key, because checking a million keys blocks the event loop
 * for seconds.
 *
 * @throws {LockKeyError} there are too many keys.
 */
export function distinctKeys<Key>(keys: readonly Key[], label: string): readonly Key[] {
  if (keys.length === 1) return keys;
  const distinct = new Set<Key>();
  for (const key of keys) {
    if (distinct.add(key).size <= MAX_KEYS_PER_CALL) continue;
    throw new LockKeyError(
      `${label} wants ${keys.length} keys, and one call can lock ${MAX_KEYS_PER_CALL} at most. ` +
        'Lock one key that stands for them all, or work in parts.',
    );
  }
  return [...distinct];
}

/**
 * The deepest nesting of transactional calls. Each is a savepoint, and time and memory grow with the square of the number of nested
 * savepoints.
 */
const MAX_NESTED_TRANSACTIONAL = 1_000;

function checkNesting(label: string): void {
  let [depth, savepoints] = [0, 0];
  for (let frame = currentFrame(); frame !== undefined; frame = frame.outer) {
    if (isCall(frame.node) && frame.node.isHolding) depth += 1;
    else if (frame.node.kind === 'transaction' && frame.outer !== undefined && isCall(frame.outer.node))
      savepoints += 1;
  }
  if (depth < MAX_NESTED_CALLS && savepoints < MAX_NESTED_TRANSACTIONAL) return;
  const [kind, most] =
    depth < MAX_NESTED_CALLS ? ['transactional', MAX_NESTED_TRANSACTIONAL] : ['locked', MAX_NESTED_CALLS];
  throw new LockConfigurationError(
    `${label} is inside ${most} ${kind} calls, and ${most} can be nested at most. ` +
      'Check for an endless recursion, or use a loop.',
  );
}

/**
 * Normalizes a call's keys, and returns them without duplicates, sorted by the spelling that the store sees.
 *
 * @param namesRow - whether the strategy locks a table row for a key. Such a key stays as written, because all its spellings find the same
 *   row.
 */
export function keysToTake(
  options: LockOptions,
  typed: readonly string[],
  namesRow: (options: LockOptions, key: string) => boolean,
): readonly CallKey[] {
  const keys = typed.map((each): CallKey => {
    const key = storedKey(each, options);
    return { key: key === each || namesRow(options, each) ? each : key, typed: each };
  });
  if (keys.every((each) => each.key === each.typed)) return keys;
  const distinct = new Map(keys.map((each) => [each.key, each]));
  return [...distinct.values()].sort((one, other) => (one.key < other.key ? -1 : 1));
}

/**
 * Whether the strategy locks this key by locking one of the application's table rows, as `typeormLock()` can. Two spellings that find the
 * same row, such as `stock:7` and `stock:07`, are then the same lock.
 */
export function namesRowIn({ locksInTransaction, resources = [] }: LockStrategy, key: string): boolean {
  return locksInTransaction === true && resources.includes(resourceOf(key));
}

/**
 * Rejects `holdAtLeast` for a key that `typeormLock()` maps to a table row by a text column. The database may find the same row for `'Ann'`
 * and `'ann'`, but `holdAtLeast` would block only one spelling, so the method could run twice.
 *
 * @throws {LockConfigurationError} the row is found by a text column.
 */
export function checkRowHold(label: string, strategy: RowStrategy, key: string): void {
  const column = strategy.textColumnOf?.(resourceOf(key));
  if (column === undefined) return;
  throw new LockConfigurationError(
    `${label} has holdAtLeast on a row that is mapped by the text ${column}, so it would run once per spelling, as for 'Ann' and 'ann'. ` +
      'Begin its key with a word that is not in the resources of typeormLock(). If each value has only one spelling, set normalize: false.',
  );
}
