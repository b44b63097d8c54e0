import { checkFence } from './fence.js';

const NOW = 1_800_000_000_000_000;
const HOUR = 3_600_000_000;

it.each([
  ['counters', 7, 900_000_000],
  ['large counters', 9e15, 9e15 + HOUR],
  ['a counter after a time', 7, NOW],
  ['holders in a row', NOW - 12_000_000, NOW],
  ['holders in a row on a store that stays ahead', NOW + HOUR, NOW + HOUR + 12_000_000],
])('blames no clock for the tokens of %s', (_, token, seen) => {
  const row = { seen, source: 'lease', clock: NOW / 1_000 };
  expect(() => checkFence({ key: 'stock:1', token }, row)).toThrow(/^(?!.*clock).*lost to a later holder/);
});
