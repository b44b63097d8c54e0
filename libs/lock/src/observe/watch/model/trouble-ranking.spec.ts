import type { LockView } from './lock-view.js';
import { waitingBehind } from '../../../contracts/lock-list.js';
import { findTroubled } from './trouble-ranking.js';

const MINUTE = 60_000;

/** A lock that is held for `held` and wanted by one call for each of the `waits`. */
function lane(
  key: string,
  held: number | undefined,
  waits: readonly number[],
  more: Partial<LockView> = {},
): LockView {
  const process = { host: 'web-1', pid: 1, answers: true };
  return {
    key,
    strategy: 'default',
    holders: [{ label: 'Shop.sell', process, held }],
    waiting: waits.length,
    waiters: [{ count: waits.length, waits, turnedAway: [], turnedAwayCount: 0 }],
    holds: [],
    activity: { taken: [], waited: [] },
    rate: 0,
    usualHold: 1_000,
    normalHold: 1_000,
    turnedAway: 0,
    past: [],
    queue: [],
    isLost: false,
    siblings: [],
    ...more,
  };
}

function lookAt(...views: readonly LockView[]): readonly (string | undefined)[] {
  const found = findTroubled(new Map(views.map((each) => [each.key, each])));
  return found.map(({ key, trouble, behind }) => [key, trouble, behind].filter(Boolean).join(' '));
}

describe('a lock', () => {
  it('is stuck when it is held far longer than usual while others want it', () => {
    expect(lookAt(lane('import', 5 * MINUTE, [200]))).toEqual(['import stuck']);
    expect(lookAt(lane('import', 5 * MINUTE, []))).toEqual([]);
    expect(lookAt(lane('import', 5 * MINUTE, [200], { normalHold: 2 * MINUTE }))).toEqual(['import crowded']);
    expect(lookAt(lane('import', 5 * MINUTE, [200], { normalHold: 6 * MINUTE }))).toEqual([]);
    expect(lookAt(lane('import', 29_000, [200]))).toEqual([]);
  });

  it('is stuck when calls are turned away, but only crowded in the first run of a job', () => {
    const skipping = { waiters: [{ count: 0, waits: [], turnedAway: [9_000], turnedAwayCount: 1 }] };
    expect(lookAt(lane('settle', 5 * MINUTE, [], skipping))).toEqual(['settle stuck']);
    const firstRun = { ...skipping, usualHold: undefined, normalHold: undefined };
    expect(lookAt(lane('settle', 5 * MINUTE, [], firstRun))).toEqual(['settle crowded']);
    expect(lookAt(lane('settle', 35_000, [], firstRun))).toEqual([]);
  });

  it('is stuck when calls wait for minutes and none gets it, if the store does not know since when it is held', () => {
    expect(lookAt(lane('import', undefined, [5 * MINUTE, 200]))).toEqual(['import stuck']);
    expect(lookAt(lane('import', undefined, [5 * MINUTE, 200], { rate: 0.1 }))).toEqual(['import crowded']);
    expect(lookAt(lane('import', undefined, [200]))).toEqual([]);
  });

  it('is not stuck while a leader or holdAtLeast keeps it, or while one of several holders is quick', () => {
    const [holder] = lane('feed', 5 * MINUTE, []).holders;
    if (holder === undefined) throw new Error('It has no holder.');
    const leader = { isLed: true };
    expect(lookAt(lane('feed', 0, [MINUTE, MINUTE], leader))).toEqual([]);
    const kept = { holders: [{ ...holder, closedBy: 'holdAtLeast' as const, held: undefined }] };
    expect(lookAt(lane('feed', 0, [MINUTE], kept))).toEqual([]);
    const several = { holders: [holder, { ...holder, held: 100 }] };
    expect(lookAt(lane('feed', 0, [200], several))).toEqual([]);
  });

  it('is stuck behind the lock that its holder waits for, and listed below it', () => {
    const locks = [
      lane('stock', 100, [2_100, 2_000, 1_900], { normalHold: 100 }),
      lane('catalog', 5 * MINUTE, [4_000, 3_000], { waitsFor: ['import'] }),
      lane('import', 6 * MINUTE, [5 * MINUTE]),
    ];
    expect(lookAt(...locks)).toEqual(['import stuck', 'catalog stuck behind import', 'stock crowded']);
    const found = findTroubled(new Map(locks.map((each) => [each.key, each])));
    expect(found.map((each) => waitingBehind(each, found))).toEqual([3, 2, 3]);
  });

  it('comes before those of an earlier strategy that are less in trouble', () => {
    const other = { strategy: 'other' };
    const strategies = [
      [lane('stock', 100, [2_600, 2_500]), lane('import', 100, [2_500, 2_400])],
      [
        lane('import', 5 * MINUTE, [200], other),
        lane('catalog', 100, [90], { ...other, waitsFor: ['import'] }),
      ],
    ].map((views) => new Map(views.map((each) => [each.key, each])));
    expect(findTroubled(...strategies).map(({ strategy, key }) => `${strategy} ${key}`)).toEqual([
      'other import',
      'other catalog',
      'default stock',
      'default import',
    ]);
  });

  it('is stuck when holders wait for each other, however short', () => {
    const [one, other] = [
      lane('a', 100, [90], { waitsFor: ['b'] }),
      lane('b', 100, [90], { waitsFor: ['a'] }),
    ];
    expect(lookAt(one, other)).toEqual(['a stuck behind b', 'b stuck behind a']);
    expect(lookAt(other, one)).toEqual(lookAt(one, other));
  });

  it('is crowded when calls wait for longer than several holds take', () => {
    expect(lookAt(lane('stock', 100, [2_600, 2_500], { normalHold: 110 }))).toEqual(['stock crowded']);
    expect(lookAt(lane('stock', 100, [2_600, 2_500], { normalHold: 2_000 }))).toEqual([]);
    expect(lookAt(lane('stock', 100, [900, 800], { normalHold: 110 }))).toEqual([]);
  });

  it('is in trouble when it was lost, though no call wants it', () => {
    expect(lookAt(lane('stock', 100, [], { isLost: true }))).toEqual(['stock lost']);
  });
});
