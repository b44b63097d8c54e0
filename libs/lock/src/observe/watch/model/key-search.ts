/**
 * Matches keys against the text that a user types into a search. The user types a value as the application received it, often pasted with
 * spaces around it. The store has the key in its normalized spelling, or, with `normalize: false`, with its values escaped.
 */
import { escapeSegment, isOverlong, unescapeSegment } from '../../../contracts/keys/lock-key.js';
import { storedForms, storedKey } from '../../../contracts/keys/stored-key.js';
import type { Answer, WaiterReport } from './peer-protocol.js';
import { withPid } from './formatting.js';

export type SearchableCall = { readonly key: string } & Partial<
  Pick<WaiterReport, 'label' | 'method' | 'trace'>
>;

/** Returns a function that tests whether a call has the search text in its key, method or trace id, or runs on a server of that name. */
export function callMatcher(search: string, process: Answer): (call: SearchableCall) => boolean {
  const text = search.toLowerCase();
  const has = (value = ''): boolean => value.toLowerCase().includes(text);
  const hasKey = keyMatcher(search);
  const isServer = has(process.host) || text === withPid(process).toLowerCase();
  return ({ key, label, method, trace }) =>
    isServer || hasKey(key) || has(label) || has(method) || has(trace);
}

/** Returns a function that tests whether a key contains the search text, in any spelling. */
export function keyMatcher(search: string): (key: string) => boolean {
  const text = search.trim();
  // A text that is longer than any valid key matches nothing.
  if (isOverlong(text)) return () => false;
  const [typed, plain] = [text.toLowerCase(), plainText(text)];
  const stored = storedKey(text)
    .toLowerCase()
    .replace(/[^\w]/g, (character) => `\\u${character.charCodeAt(0).toString(16).padStart(4, '0')}`);
  // The library normalizes keys, so `042` is stored as `42`. This pattern finds the normalized search text. It matches only whole numbers,
  // so that a search for `042` doesn't find `142`.
  const respelled = new RegExp(`(?!(?<=\\d)\\d)${stored}(?!(?<=\\d)\\d)`);
  return (key) =>
    key.toLowerCase().includes(typed) ||
    plainText(key).includes(plain) ||
    respelled.test(storedKey(key).toLowerCase());
}

function plainText(text: string): string {
  return unescapeSegment(text).normalize().toLowerCase();
}

/**
 * The keys that the store may have for a key that a user has typed, such as the text itself and its normalized spelling. The closest
 * spelling comes first.
 */
export function typedKeys(text: string): readonly string[] {
  return [...new Set([text, text.trim()].flatMap(storedForms))].filter((key) => key !== '');
}

/**
 * Guesses which stored keys a search text may stand for, so that they can be looked up directly. It tries the text as typed and normalized
 * ({@link typedKeys}), in lower case, and with everything after the first colon escaped as a single value.
 */
export function likelyKeys(text: string): readonly string[] {
  const [name = '', ...values] = text.trim().split(':');
  const guesses =
    values.length === 0 ? [] : [storedKey(text.toLowerCase()), `${name}:${escapeSegment(values.join(':'))}`];
  return [...new Set([...typedKeys(text), ...guesses])];
}
