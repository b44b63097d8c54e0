/**
 * Finds keys by what a user types. That is a value as the application got it, often pasted with spaces, whereas the store has the
 * key in one spelling, or with `normalize: false` with its values escaped.
 */
import { escapeSegment, isOverlong, unescapeSegment } from '../../../contracts/keys/lock-key.js';
import { storedForms, storedKey } from '../../../contracts/keys/stored-key.js';
import type { Answer, WaiterReport } from './peer-protocol.js';
import { withPid } from './formatting.js';

export type Searched = { readonly key: string } & Partial<Pick<WaiterReport, 'label' | 'method' | 'trace'>>;

/** Returns a test of whether a call has the text in its key, method or trace id, or runs on a server of that name. */
export function callMatcher(search: string, process: Answer): (call: Searched) => boolean {
  const text = search.toLowerCase();
  const has = (value = ''): boolean => value.toLowerCase().includes(text);
  const hasKey = keyMatcher(search);
  const isServer = has(process.host) || text === withPid(process).toLowerCase();
  return ({ key, label, method, trace }) =>
    isServer || hasKey(key) || has(label) || has(method) || has(trace);
}

/** Returns a test of whether a key has the text in any spelling. */
export function keyMatcher(search: string): (key: string) => boolean {
  const text = search.trim();
  // No key is that long.
  if (isOverlong(text)) return () => false;
  const [typed, plain] = [text.toLowerCase(), plainText(text)];
  const stored = storedKey(text)
    .toLowerCase()
    .replace(/[^\w]/g, (character) => `\\u${character.charCodeAt(0).toString(16).padStart(4, '0')}`);
  // `042` is the number 42, and no part of 142.
  const respelled = new RegExp(`(?!(?<=\\d)\\d)${stored}(?!(?<=\\d)\\d)`);
  return (key) =>
    key.toLowerCase().includes(typed) ||
    plainText(key).includes(plain) ||
    respelled.test(storedKey(key).toLowerCase());
}

function plainText(text: string): string {
  return unescapeSegment(text).normalize().toLowerCase();
}

/** The keys that a call may have locked for this text, the closest spelling first. */
export function typedKeys(text: string): readonly string[] {
  return [...new Set([text, text.trim()].flatMap(storedForms))].filter((key) => key !== '');
}

/** Also those that a call would tell from the text: with its name in lower case, or with all after the name as one escaped value. */
export function likelyKeys(text: string): readonly string[] {
  const [name = '', ...values] = text.trim().split(':');
  const guesses =
    values.length === 0 ? [] : [storedKey(text.toLowerCase()), `${name}:${escapeSegment(values.join(':'))}`];
  return [...new Set([...typedKeys(text), ...guesses])];
}
