/**
 * Normalizes lock keys, so that all spellings of a value share one lock. An HTTP client may send `42` or `042`, and the database finds the
 * same row for both.
 *
 * The result depends only on the key's text, so it is the same for a template, a key function and `LockService`. Don't change these rules
 * lightly: servers with old and new rules would store different keys, and would not exclude each other.
 */
import { hash } from 'node:crypto';
import { hasGeneratedId } from './generated-ids.js';
import { escapeSegment, MAX_KEY_BYTES, unescapeSegment } from './lock-key.js';

/**
 * Normalizes a key to the form that the store locks: `user:Ann` becomes `user:ann`. With `normalize: false`, only UUIDs are lower-cased.
 */
export function storedKey(key: string, { normalize }: { readonly normalize?: boolean } = {}): string {
  if (normalize === false) return withLowerCaseUuids(key);
  if (PLAIN_KEY.test(key)) return key;
  if (!MAY_BE_RESPELLED.test(key)) return key.split(':').map(inPlainCase).join(':');
  const segments = unescaped(key).split(':').map(inPlainCase);
  const stored = segments.map((segment) => escapeSegment(plainSegment(segment))).join(':') || key;
  // Escaping can make the stored key longer than the limit, although the typed key fits. Such a key is hashed.
  if (Buffer.byteLength(stored) <= MAX_KEY_BYTES) return stored;
  return `sha256:${hash('sha256', stored)}`;
}

/**
 * Lower-cases one colon-separated segment of a key. Two kinds keep their case: the name at the start, as in `userProfile:42`, and a
 * generated id, such as Stripe's.
 */
function inPlainCase(segment: string, index: number, all: readonly string[]): string {
  return (index === 0 && all.length > 1) || hasGeneratedId(segment) ? segment : segment.toLowerCase();
}

/**
 * The forms in which the store may have a key, the closest spelling first. It is for code such as the dashboard's search, which doesn't
 * know the `normalize` option of the call that took the lock.
 */
export function storedForms(key: string): readonly string[] {
  return [...new Set([key, withLowerCaseUuids(key), storedKey(key)])];
}

const UUID = '[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}';
const UUIDS = new RegExp(`(?<![0-9a-f])${UUID}(?![0-9a-f])`, 'gi');

/** Lower-cases the UUIDs in a key, because a UUID means the same in either case. */
export function withLowerCaseUuids(key: string): string {
  return key.length < 36 ? key : key.replace(UUIDS, (uuid) => uuid.toLowerCase());
}

/** Matches the common keys that are already normalized, such as `stock:42`. They are stored unchanged, with no further work. */
const PLAIN_KEY = new RegExp(`^[A-Za-z_.-]{1,31}(?::(?:[1-9]\\d*|[a-z]{1,31}|${UUID}))+$`);

/**
 * Matches keys for which normalizing may change more than the letter case. They have a special character, a possible UUID, leading zeros or
 * `-0`, or are very long. All other keys, such as `cus_NffrFeUf`, skip the full normalization, which would add a tenth to the time of
 * taking a free Redis lock.
 */
const MAY_BE_RESPELLED = /[^\w:-]|(?:[0-9a-f]-?){32}|(?<!\d)0\d+(?![a-z\d])|-0(?::|$)|^:*$|^.{1000}/i;

/** Matches the percent escapes that `escapeSegment` writes into a key, such as `%3A` for a colon. */
const ESCAPES = /%(?:[0189][0-9a-f]|25|3[ace]|7[bdf])/gi;

/**
 * Removes all escapes, so that a key from a template, which escapes its values, equals the same key from a function, which doesn't. It
 * repeats, because a value such as a URL may have escapes of its own.
 */
function unescaped(key: string): string {
  const text = key.replace(ESCAPES, (escape) => unescapeSegment(escape.toUpperCase()));
  return text === key ? key : unescaped(text);
}

/**
 * Matches a UUID in every spelling that PostgreSQL accepts: with or without braces, and with or without a hyphen after any four digits. A
 * run of 32 decimal digits is not matched, because it is treated as a zero-padded number.
 */
const SPELLED_UUIDS = new RegExp(
  `(\\{?(?<![0-9a-f])(?!\\d{32})(?:${UUID}|(?:[0-9a-f]{4}-?){7}[0-9a-f]{4}(?!-[0-9a-f]{4}))(?![0-9a-f])\\}?)`,
  'i',
);
/** Matches a standalone number in a key, such as `042` in `v2-042-items`. Digits in a word (`v2`) or after a decimal point don't match. */
const NUMBERS = /(?<![\p{L}\d]|\d\.)\+?\d+(?:\.0*$)?(?![\p{L}\d])/gu;
/** Matches a word whose only number is at its end and has leading zeros, such as `inv0042`, so that it can be normalized to `inv42`. */
const NUMBERED_WORD = /^(\D+)0+(?=\d+$)/;

/**
 * Normalizes the numbers and UUIDs in one colon-separated part of a key: `042` in `stock:042` becomes `42`. They may stand anywhere in that
 * part, as in `order-042-items`.
 */
function plainSegment(segment: string): string {
  if (hasGeneratedId(segment)) return withLowerCaseUuids(segment.trim());
  const text = segment
    .normalize()
    .split(/([-_/])/)
    .map((part) => part.trim())
    .join('');
  // `split` keeps the captured UUIDs, so the parts at odd indexes are UUIDs, and the others are the text between them.
  const plain = text
    .split(SPELLED_UUIDS)
    .map((part, index) => (index % 2 === 1 ? plainUuid(part) : withPlainNumber(part)))
    .join('');
  return plain === '-0' ? '0' : plain;
}

/** Removes the leading zeros of a text's only number. A text with several numbers is a date or a version, whose zeros belong to it. */
function withPlainNumber(text: string): string {
  return text.match(NUMBERS)?.length === 1
    ? text.replace(NUMBERS, plainNumber)
    : text.replace(NUMBERED_WORD, '$1');
}

function plainUuid(uuid: string): string {
  return uuid
    .toLowerCase()
    .replace(/[{}-]/g, '')
    .replace(/(.{8})(.{4})(.{4})(.{4})/, '$1-$2-$3-$4-');
}

function plainNumber(number: string): string {
  return number.replace(/^\+?0*(?=\d)|\.0*$/g, '');
}
