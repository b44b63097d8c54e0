import { LockKeyError } from '../../contracts/lock-error.js';
import { isOverlong, printable } from '../../contracts/keys/lock-key.js';
import { distinctKeys } from '../call/call-keys.js';
import type { CallSpec } from '../call/call-spec.js';

/**
 * Matches a key whose value is missing: an unfilled placeholder such as `<id>`, or what a template literal makes of a missing value, such
 * as `undefined`. `null` is allowed, because a key such as `parent:null` may be intended.
 */
const MISSING_VALUE =
  /<[\p{ID_Continue}$.]+>|(?<=^|:)(?:undefined|NaN|\[object (?:Object|Promise)\])(?=:|$)/u;

/**
 * Checks the keys of a `LockService` call for mistakes such as `order:undefined`, which would make unrelated calls share one lock.
 *
 * @throws {LockKeyError} a key lacks its value, or there are too many keys.
 */
export function checkValues({ label, keys }: CallSpec): void {
  for (const key of distinctKeys(keys, label)) {
    // Keys that are no strings or too long are skipped here, because `typedKeys` throws for them later.
    if (typeof key !== 'string' || isOverlong(key)) continue;
    const [forgotten] = MISSING_VALUE.exec(key) ?? [];
    if (forgotten === undefined) continue;
    const cause = forgotten.startsWith('<')
      ? 'Only decorators and the interceptor fill in placeholders. Put the value into the key yourself, as in `order:${escapeSegment(id)}`.'
      : 'All such calls would share one lock, so check the value before the call, and reject the request if it is missing.';
    throw new LockKeyError(
      `${label} got the key "${printable(key)}", with ${printable(forgotten)} in place of a value. ${cause}`,
      { key: printable(key) },
    );
  }
}
