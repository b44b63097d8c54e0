/** The syntax of a key, such as `stock:42`: its segments, the escaping of values, and the keys that are rejected. */
import { LockKeyError } from '../lock-error.js';
import { hexOfObjectId } from './mongo-object-id.js';

/** The longest key, in bytes of UTF-8. */
export const MAX_KEY_BYTES = 1_024;

/**
 * Whether a text is so long that {@link checkKey} will reject any key that contains it. Callers then skip escaping, normalizing and
 * splitting the text. For megabytes of input, those steps would take seconds and a lot of memory.
 */
export function isOverlong(text: string): boolean {
  return text.length > MAX_KEY_BYTES;
}

/**
 * The name of a catch-all group in statistics. Keys are normally grouped by kind, such as `stock` for `stock:42`. This group gets the keys
 * without a group of their own, such as a bare `42`.
 */
export const OTHER_KEYS = '<other keys>';

const RESERVED = /[:%<>{}\p{Cc}]/gu;
const ESCAPE = /%([0-9A-F]{2})/g;
const CONTROL_CHARACTER = /\p{Cc}/u;

/**
 * Escapes a value, so that it can't reach beyond its own segment of a key: `a:b` becomes `a%3Ab`. An ObjectId is its hex text.
 *
 * @throws {LockKeyError} the value is no string, finite number, bigint or ObjectId.
 */
export function escapeSegment(value: string | number | bigint | { toHexString(): string }): string;
export function escapeSegment(value: unknown): string {
  if (typeof value !== 'string') return textOfId(value);
  if (isOverlong(value)) {
    // This value is too long for a key, but is escaped anyway, because the application's key function may shorten it with a hash. Escape it
    // in halves, because a single `replace` would keep all its matches in memory.
    const half = value.length >> 1;
    return escapeSegment(value.slice(0, half)) + escapeSegment(value.slice(half));
  }
  return value.replace(
    RESERVED,
    (character) => `%${character.charCodeAt(0).toString(16).toUpperCase().padStart(2, '0')}`,
  );
}

function textOfId(value: unknown): string {
  const text = typeof value === 'bigint' || Number.isFinite(value) ? String(value) : hexOfObjectId(value);
  if (text !== undefined) return text;
  const got = value === null || typeof value === 'number' ? String(value) : `a value of type ${typeof value}`;
  throw new LockKeyError(
    `escapeSegment needs a string, a finite number, a bigint or an ObjectId, but got ${got}. Pass the id of what is locked.`,
  );
}

/** Reverses {@link escapeSegment}: `a%3Ab` becomes `a:b`. */
export function unescapeSegment(segment: string): string {
  return segment.replace(ESCAPE, (_, code: string) => String.fromCharCode(Number.parseInt(code, 16)));
}

/** The key's first segment, which says what kind of resource is locked: `stock` for `stock:42`. */
export function resourceOf(key: string): string {
  const end = key.indexOf(':');
  return end < 0 ? key : key.slice(0, end);
}

/**
 * The texts that appear in a key if its value is missing or wrong, as in `stock:undefined`. All calls with that mistake would share one
 * lock.
 */
const MISSING_VALUES = new Set(['', 'undefined', 'null', 'NaN', '[object Object]', '[object Promise]']);

/**
 * Finds a missing value in a key, such as `undefined` in `stock:undefined`, and returns the first one. An empty value is missing too, but
 * two colons in a row are accepted, because IPv6 addresses contain them.
 */
export function missingValueSegmentOf(key: string): string | undefined {
  return key
    .replace(/^::|::$/g, '')
    .split(/:+/)
    .find((segment) => MISSING_VALUES.has(segment));
}

/**
 * Shortens and escapes a key for a message. The key may come from a client, so it must not be able to forge a log line or control a
 * terminal.
 */
export function printable(key: string, maxLength = 100): string {
  const start = key.length > maxLength ? `${key.slice(0, 60)}…` : key;
  return JSON.stringify(start)
    .slice(1, -1)
    .replace(
      /[\p{Cc}\p{Bidi_Control}\u2028\u2029]/gu,
      (character) => `\\u${character.charCodeAt(0).toString(16).padStart(4, '0')}`,
    );
}

/**
 * Checks that a text can be used as a lock key, with any strategy.
 *
 * @throws {LockKeyError} the key is no string, empty, longer than 1 024 bytes, or holds control characters or lone surrogates.
 */
export function checkKey(key: string): void {
  if (typeof key !== 'string' || key === '') {
    throw new LockKeyError(
      `A key must be a string that is not empty, but got ${key === '' ? "''" : `a value of type ${typeof key}`}. ` +
        "Name what is locked, for example 'stock:42'.",
    );
  }
  const bytes = Buffer.byteLength(key);
  if (bytes > MAX_KEY_BYTES) {
    throw new LockKeyError(
      `The key "${printable(key)}" has ${bytes} bytes, and ${MAX_KEY_BYTES} are the most. Lock by an id or a hash instead.`,
      { key: printable(key) },
    );
  }
  // UTF-8 can't encode a lone half of a surrogate pair, so two different keys would be stored as one.
  if (!key.isWellFormed()) {
    throw new LockKeyError(
      `The key "${printable(key)}" has half of an emoji or of another surrogate pair, as slice() can leave behind. ` +
        'Call toWellFormed() on the value before you pass it.',
      { key: printable(key) },
    );
  }
  if (CONTROL_CHARACTER.test(key)) {
    throw new LockKeyError(
      `The key "${printable(key)}" has control characters. Escape the values that it is made of with escapeSegment(value).`,
      { key: printable(key) },
    );
  }
}
