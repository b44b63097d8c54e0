import { buildLockView } from './lock-view.js';
import type { KeyReport } from './peer-protocol.js';
import { countByMethod } from './waiter-groups.js';

it('counts each waiting call under its own method, or under none if its process names none', () => {
  let seed = 7;
  const below = (limit: number): number => (seed = (seed * 48_271) % 2_147_483_647) % limit;
  for (let round = 0; round < 200; round += 1) {
    const expected = new Map<string | undefined, number>();
    const reports = new Map<string, KeyReport>();
    for (let process = below(4); process >= 0; process -= 1) {
      const calls = Array.from({ length: below(30) }, () => ({
        label: `m${below(4)}`,
        waited: 1,
        holds: [],
      }));
      const [listed, countsTheRest] = [1 + below(10), below(2) === 0];
      calls.forEach(({ label }, place) => {
        const known = place < listed || countsTheRest ? label : undefined;
        expected.set(known, (expected.get(known) ?? 0) + 1);
      });
      const moreWaiters = countByMethod(calls.slice(listed), ({ label }) => ({ label, age: 1 }));
      reports.set(`process ${process}`, {
        ...{ key: 'k', holders: [], past: [], isComplete: true, turnedAway: [], siblings: [] },
        waiting: calls.length,
        waiters: calls.slice(0, listed),
        moreWaiters: countsTheRest ? moreWaiters : undefined,
      });
    }
    const parts = { key: 'k', strategy: 'default', processes: new Map(), templates: new Map() };
    const { waiters } = buildLockView({ ...parts, reports, hasPeers: below(2) === 0 });
    expect(new Map(waiters.map(({ label, count }) => [label, count]))).toEqual(expected);
  }
});
