import type { LockRow } from './dashboard.types.js';
import { duration, headlineOf, lastTime, nextTime, troubleHeadlineOf } from './formatting.js';

it.each([
  [0, '0 ms'],
  [999.4, '999 ms'],
  [999.6, '1 s'],
  [4_230, '4.2 s'],
  [9_960, '10 s'],
  [59_600, '1 min'],
  [301_000, '5 min 1 s'],
  [3_599_600, '1 h'],
  [273_600_000, '3 d 4 h'],
])('writes %d ms as %s', (milliseconds, text) => {
  expect(duration(milliseconds)).toBe(text);
});

it('gives the time of an older run, and its day from yesterday on', () => {
  const now = new Date(2026, 11, 17, 3, 14, 7).getTime();
  expect(lastTime(240_000, now)).toBe('4 min ago');
  expect(lastTime(4_447_000, now)).toBe('at 02:00');
  expect(lastTime(23 * 3_600_000, now)).toBe('Dec 16 at 04:14');
  expect(lastTime(2 * 86_400_000, now)).toBe('Dec 15 at 03:14');
});

it.each([
  [-300_000, '5 min ago'],
  [-900, 'now'],
  [4_200, 'in 5 s'],
  [9_952_000, 'at 06:00'],
  [81_953_000, 'Dec 18 at 02:00'],
])('writes a tick that is due in %d ms as %s', (dueIn, text) => {
  expect(nextTime(dueIn, new Date(2026, 11, 17, 3, 14, 7).getTime())).toBe(text);
});

it('names the worst lock, with the calls behind it', () => {
  const stuck = {
    key: 'import',
    strategy: 'default',
    trouble: 'stuck',
    holders: [{ process: { host: 'web-1', pid: 7, answers: true } }],
    waiting: 7,
    rate: 0,
  } as const;
  const behind = { ...stuck, key: 'catalog', trouble: 'stuck behind', behind: 'import', waiting: 4 } as const;
  const text = (...locks: Parameters<typeof troubleHeadlineOf>[0]): string => {
    const { answer, rest } = troubleHeadlineOf(locks) ?? { answer: '', rest: '' };
    return `${answer} ${rest}`;
  };
  expect(text(stuck, behind)).toBe('import is stuck. 11 calls wait behind it.');
  expect(text(behind, stuck)).toBe('catalog is stuck behind import. 4 calls wait behind it.');
  expect(text({ ...stuck, trouble: 'crowded' })).toBe('import is crowded. 7 calls wait.');
  expect(text({ ...stuck, trouble: 'crowded', rate: 2 })).toBe(
    'import is crowded. 7 calls wait, but the queue is moving.',
  );
  expect(text({ ...stuck, waiting: 1 })).toBe('import is stuck. 1 call waits behind it.');
  expect(text({ ...stuck, trouble: undefined })).toBe(' ');
});

it('says that nothing is stuck, and how long calls wait', () => {
  const calm = { troubled: [], templates: [], jobs: [], found: [], longestWait: 0 };
  expect(headlineOf(calm).rest).toBe('No call waits.');
  expect(headlineOf({ ...calm, longestWait: 4_230 }).rest).toBe('The longest wait is 4.2 s.');
  expect(headlineOf({ ...calm, found: undefined }).rest).toBe(
    'The connected servers have not used a lock yet.',
  );
});

it('counts the waiters of other servers, whose wait is unknown', () => {
  const held = [{ key: 'import', waiting: 1 } as LockRow];
  const overview = { troubled: [], held, templates: [], jobs: [], longestWait: 0 };
  expect(headlineOf(overview).rest).toBe('1 call waits.');
});
