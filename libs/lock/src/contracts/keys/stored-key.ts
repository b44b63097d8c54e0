/**
 * One lock for all spellings of a key. A client chooses whether it sends `42` or `042`, and a database finds the same row for both.
 *
 * The stored key depends only on the key's text, so a placeholder, a function and `LockService` agree. It is stored data: a change moves
 * locks, and servers before and after it don't exclude each other.
 */
import { hash } from 'node:crypto';
import { hasGeneratedId } from './generated-ids.js';
import { escapeSegment, MAX_KEY_BYTES, unescapeSegment } from './lock-key.js';

/** What the store locks for a key. With `normalize: false`, that is the text as it was typed, but for the case of UUIDs. */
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
 * Lowers the case of a segment. The first of several segments is a name, such as `userProfile`, and keeps its capitals. So does a generated
 * id.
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

/** A UUID means the same in either case. */
export function withLowerCaseUuids(key: string): string {
  return key.length < 36 ? key : key.replace(UUIDS, (uuid) => uuid.toLowerCase());
}

/** Most keys, such as `stock:42`. They are stored as they are. */
const PLAIN_KEY = new RegExp(`^[A-Za-z_.-]{1,31}(?::(?:[1-9]\\d*|[a-z]{1,31}|${UUID}))+$`);

/**
 * Finds the keys that need the full normalization: those with other characters than letters, digits, `_`, `:` and `-`, a possible UUID, a
 * padded number, `-0`, or too many characters. Other keys, such as `cus_NffrFeUf`, need only their case lowered. The full rule would cost
 * them a tenth of a free Redis lock.
 */
const MAY_BE_RESPELLED = /[^\w:-]|(?:[0-9a-f]-?){32}|(?<!\d)0\d+(?![a-z\d])|-0(?::|$)|^:*$|^.{1000}/i;

/** What `escapeSegment` writes. */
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
 * Matches UUIDs in all spellings that PostgreSQL reads: in braces, and with or without a hyphen after any four digits. But 32 decimal
 * digits count as a padded number.
 */
const SPELLED_UUIDS = new RegExp(
  `(\\{?(?<![0-9a-f])(?!\\d{32})(?:${UUID}|(?:[0-9a-f]{4}-?){7}[0-9a-f]{4}(?!-[0-9a-f]{4}))(?![0-9a-f])\\}?)`,
  'i',
);
/** A number that is neither part of a word nor a fraction: `042` in `v2-042-items`. */
const NUMBERS = /(?<![\p{L}\d]|\d\.)\+?\d+(?:\.0*$)?(?![\p{L}\d])/gu;
/** A word that ends with its only number: `inv0042`. */
const NUMBERED_WORD = /^(\D+)0+(?=\d+$)/;

/**
 * Normalizes the numbers and UUIDs in a segment. They can stand anywhere in it, because a template may have text around its placeholder, as
 * in `order-<id>-items`.
 */
function plainSegment(segment: string): string {
  if (hasGeneratedId(segment)) return withLowerCaseUuids(segment.trim());
  const text = segment
    .normalize()
    .split(/([-_/])/)
    .map((part) => part.trim())
    .join('');
  // Every second part is a UUID.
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
