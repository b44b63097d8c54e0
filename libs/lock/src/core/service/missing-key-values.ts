import { LockKeyError } from '../../contracts/lock-error.js';
import { isOverlong, printable } from '../../contracts/keys/lock-key.js';
import type { CallSpec } from '../call/call-spec.js';

/** A placeholder of the decorator's templates, or what a missing value becomes in a template literal. `parent:null` may be meant. */
const FORGOTTEN = /<[\p{ID_Continue}$.]+>|(?<=^|:)(?:undefined|NaN|\[object (?:Object|Promise)\])(?=:|$)/u;

/** @throws {LockKeyError} a key of `LockService` lacks its value. */
export function checkValues({ label, keys }: CallSpec): void {
  for (const key of keys) {
    // The call itself refuses these.
    if (typeof key !== 'string' || isOverlong(key)) continue;
    const [forgotten] = FORGOTTEN.exec(key) ?? [];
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
