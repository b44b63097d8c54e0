import { fateOf, type SettingEntry } from './setting-values.js';

const OF_CALLER: SettingEntry = { order: 1, value: 'a' };
const OTHER: SettingEntry = { order: 2, value: 'b' };
const PLAIN = { ownsSettings: false, isOfNestedCall: false, isDoubtful: false, isWatched: false };
const CALL = { ...PLAIN, isOfNestedCall: true, isDoubtful: true };
const TENANT = { ...CALL, isWatched: true };

it.each<[string, string, SettingEntry, typeof PLAIN, SettingEntry?]>([
  ['in a plain savepoint', 'stays', OTHER, PLAIN],
  ['by a hook of a plain savepoint', 'stays', { ...OTHER, isOfHook: true }, PLAIN],
  ['only to hide another', 'ends', { ...OTHER, isHidden: true }, PLAIN],
  ['in a scope', 'ends', OTHER, { ...PLAIN, ownsSettings: true }],
  ['by a hook of a nested call', 'ends', { ...OTHER, isOfHook: true }, CALL],
  ["by repeating the caller's statement", 'ends', OF_CALLER, CALL],
  ['in a nested call', 'in doubt', OTHER, CALL],
  ['for another tenant in a doubtful scope', 'in doubt', OTHER, { ...TENANT, ownsSettings: true }],
  ["for the caller's tenant", 'ends', { order: 2, value: 'a' }, TENANT],
  ['for a tenant in doubt', 'in doubt', OTHER, TENANT, { ...OTHER, leftBehind: { replaces: true } }],
])('a setting that is made %s: %s', (...[, fate, entry, level, before]) => {
  expect(fateOf(entry, before ?? OF_CALLER, level)).toBe(fate);
});
