/**
 * Tells a generated id, whose letter case is data, from text that people type in any case. Ids that count in base62 or base64 differ
 * only in case, and a call that skips a busy lock would drop one as the duplicate of another. A change moves locks: see `stored-key.ts`.
 */

/** Whether a segment of a key has such an id. An e-mail address never has. */
export function hasGeneratedId(segment: string): boolean {
  if (segment.length < 15 || !/[A-Z]/.test(segment) || segment.includes('@')) return false;
  return (segment.match(/[\w+/=-]{15,}/g) ?? []).some((text) => isGenerated(text.replace(AFFIXES, '')));
}

/** What a template or a prefix adds, as in `order_<id>_items` and `cus_<id>`. */
const AFFIXES = /^(?:[a-z]+[-_/])+|(?:[-_/][a-z]+)+$/g;

function isGenerated(id: string): boolean {
  // Shorter runs are the groups of a gift card's code.
  const runs: readonly string[] = id.length < 14 ? [] : (id.match(/[A-Za-z\d]{7,}/g) ?? []);
  if (runs.some((run) => SALESFORCE_ID.test(run))) return true;
  const mixed = runs.filter((run) => MIXED_CASE.test(run) && !ANY_CASE.test(run));
  return mixed.flatMap((run) => run.match(PIECES) ?? []).filter((piece) => !WORD.test(piece)).length >= 3;
}

const MIXED_CASE = /^(?=.*[a-z]).*[A-Z]/;

/** Hex text and ULIDs. */
const ANY_CASE = /^(?:(?:0x)?[\da-f]+|[0-7][\da-hjkmnp-tv-z]{25})$/i;

/** `BlackFriday2027` is two words and a number. Few of the pieces of `NffrFeUfNV2Hib` are words. */
const PIECES = /[A-Z]?[a-z]+|[A-Z]+(?![a-z])|\d+/g;
const WORD = /^(?=.*[aeiouy]).{3}/i;

/** Mostly digits, so the end of its counter can look like a word or hex text. Without a capital, it is a padded number. */
const SALESFORCE_ID = /^(?=.*[A-Z])[\da]\w{5}000\w{6}(?:\w{3})?$/;
