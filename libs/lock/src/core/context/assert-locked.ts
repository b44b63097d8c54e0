/**
 * `assertLocked()` lets code check that its caller holds a lock.
 *
 * A key that is held with `limit` or `shared` counts as held, too. Code in `outsideLocks` or `afterCommit` is outside every lock. In a test
 * that uses `withoutLocks`, each locked method counts as holding its keys.
 */
import { LockNotOwnedError } from '../../contracts/lock-error.js';
import { checkKey, printable } from '../../contracts/keys/lock-key.js';
import { storedKey } from '../../contracts/keys/stored-key.js';
import { currentFrame, heldKeys, nodesOf } from '../call-tree/frames.js';
import { simulatedLocks } from './unlocked-test-calls.js';
import { isHoldingCall, type HoldingCall } from '../call/holding-call.js';

/** The maximum number of held keys that the error message lists. */
const MAX_NAMED_KEYS = 3;

/**
 * Throws unless the running code is inside a lock that is still held. Checks the innermost lock, or the lock on `key` if one is given.
 * Put it into code that relies on the lock of its caller, and before a step that can't be undone. It doesn't ask the store.
 *
 * @example
 * ```ts
 * assertLocked(`account:${id}`);
 * ```
 *
 * @throws {LockNotOwnedError} there is no such lock, it was released, or the method runs without it (`whenUnavailable: 'run'`).
 * @throws {LockLostError} the lock was lost.
 * @throws {LockKeyError} `key` is not a valid key.
 * @publicApi
 */
export function assertLocked(key?: string): void {
  if (key !== undefined) checkKey(key);
  const nodes = nodesOf(currentFrame()).filter(({ kind }) => kind === 'call' || kind === 'ended call');
  const calls =
    key === undefined
      ? nodes.slice(0, 1).filter(isHoldingCall)
      : nodes.filter(isHoldingCall).filter((call) => hasKey(keysOf(call), key, call.options));
  // Skips the calls that have ended, because a nested call may be done while its caller still holds the same key.
  const call = calls.find(({ isHolding, isLost }) => isHolding || isLost);
  if (call !== undefined) return call.assertHeld();
  if (!isSimulated(key)) throw notLocked(key, calls.length > 0 || (key === undefined && nodes.length > 0));
}

function isSimulated(key: string | undefined): boolean {
  const all = simulatedLocks();
  if (key === undefined) return all[0]?.isOver() === false;
  return all.some((locks) => !locks.isOver() && hasKey(locks.keys(), key));
}

/** The call's keys in both spellings: as the application wrote them, and as the store has them. */
function keysOf({ keys, holds }: HoldingCall): readonly string[] {
  return [...keys, ...holds.map(({ granted }) => granted.key)];
}

function hasKey(
  keys: readonly string[],
  key: string,
  options: { readonly normalize?: boolean } = {},
): boolean {
  return keys.includes(key) || keys.includes(storedKey(key, options));
}

function notLocked(key: string | undefined, hasEnded: boolean): LockNotOwnedError {
  const lock = key === undefined ? 'a lock' : `the lock "${printable(key)}"`;
  const held = heldKeys(currentFrame()).slice(0, MAX_NAMED_KEYS);
  const others =
    held.length === 0 ? '' : `, only inside "${held.map((each) => printable(each)).join('", "')}"`;
  const cause = hasEnded
    ? 'has outlived the call that held it. Await it inside that call, or let it take the lock itself.'
    : `doesn't run inside ${key === undefined ? 'one' : 'it'}${others}. Call it from a method with @DistributedLock, or inside LockService.run or lease.run, and await it there.`;
  return new LockNotOwnedError(`This code needs ${lock}, but ${cause}`, { key });
}
