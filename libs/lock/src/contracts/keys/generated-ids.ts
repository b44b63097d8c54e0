/**
 * Keys are usually compared in lower case, because people type `Ann` or `ann`. But two generated ids in base62 or base64 can differ only in
 * case, and with `whenBusy: 'skip'`, one would be dropped as a duplicate of the other. This file recognises such ids, so that they keep
 * their case. A change here changes stored keys: see `stored-key.ts`.
 */

/**
 * Whether a part of a key contains a random, case-sensitive id, such as `cus_NffrFeUfNV2Hib` in `customer:cus_NffrFeUfNV2Hib`. Such a part
 * is not lower-cased. Always false for an e-mail address.
 */
export function hasGeneratedId(segment: string): boolean {
  if (segment.length < 15 || !/[A-Z]/.test(segment) || segment.includes('@')) return false;
  return (segment.match(/[\w+/=-]{15,}/g) ?? []).some((text) => isGenerated(text.replace(AFFIXES, '')));
}

/** The words around an id that a template or a prefix adds, as in `order_<id>_items` and `cus_<id>`. */
const AFFIXES = /^(?:[a-z]+[-_/])+|(?:[-_/][a-z]+)+$/g;

function isGenerated(id: string): boolean {
  // Only sequences of seven or more letters and digits can be random ids. Shorter ones are usually the groups of a code that people type in
  // either case, such as a gift card's `Ab3D-9fKq-77Zx`.
  const runs: readonly string[] = id.length < 14 ? [] : (id.match(/[A-Za-z\d]{7,}/g) ?? []);
  if (runs.some((run) => SALESFORCE_ID.test(run))) return true;
  const mixed = runs.filter((run) => MIXED_CASE.test(run) && !ANY_CASE.test(run));
  return mixed.flatMap((run) => run.match(PIECES) ?? []).filter((piece) => !WORD.test(piece)).length >= 3;
}

const MIXED_CASE = /^(?=.*[a-z]).*[A-Z]/;

/** Matches hexadecimal text and ULIDs. They mean the same in either case, so they can be lower-cased although they look like random ids. */
const ANY_CASE = /^(?:(?:0x)?[\da-f]+|[0-7][\da-hjkmnp-tv-z]{25})$/i;

/**
 * Splits text at changes of case and at digits, to tell readable names from random ids. `BlackFriday2027` splits into two words and a
 * number. The random id `NffrFeUfNV2Hib` splits mostly into pieces that are no words.
 */
const PIECES = /[A-Z]?[a-z]+|[A-Z]+(?![a-z])|\d+/g;
const WORD = /^(?=.*[aeiouy]).{3}/i;

/**
 * Matches a Salesforce id, which is case-sensitive. The general test for random ids would miss it, because it is mostly digits, and its end
 * can look like a word or hex text. A capital letter is required, because the text is otherwise just a zero-padded number.
 */
const SALESFORCE_ID = /^(?=.*[A-Z])[\da]\w{5}000\w{6}(?:\w{3})?$/;
