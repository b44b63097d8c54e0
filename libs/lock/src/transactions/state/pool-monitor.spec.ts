import { printed } from 'test/support/printed';
import { PoolMonitor } from './pool-monitor.js';

// The library keeps its timers from the fake ones of its users' tests.
jest.mock('node:timers', () => globalThis);

describe('the watch of a pool', () => {
  beforeEach(() => jest.useFakeTimers());
  afterEach(() => jest.useRealTimers());

  it.each([
    [1, 3_000, false],
    [3, 1_000, false],
    [3, 10_900, true],
  ])(
    'frees %i of 4 connections after one standstill of %i ms (a query runs: %s)',
    (hooks, limit, runsQuery) => {
      const [pool, giveUp] = [new PoolMonitor(), jest.fn()];
      let next: object;
      pool.probe = {
        size: () => 4,
        hasQueue: () => true,
        nextRequest: () => next,
        runsQuery: () => runsQuery,
      };
      for (let count = 0; count < hooks; count += 1) {
        const call = pool.beginCall({});
        call.giveUpConnection = giveUp;
        call.hookWaits = [() => true];
      }
      for (next of [{}, {}, {}]) jest.advanceTimersByTime(limit);
      expect(giveUp).not.toHaveBeenCalled();
      jest.advanceTimersByTime(100);
      expect(giveUp).toHaveBeenCalledTimes(hooks);
    },
  );

  it("names slow calls and a query on the client if calls fill a pool that can't be asked", async () => {
    const pool = Object.assign(new PoolMonitor(), { size: 2 });
    for (const transaction of [{}, {}]) pool.beginCall(transaction);
    await jest.advanceTimersByTimeAsync(10_000);
    expect(printed()).toMatch(/2 of the pool's 2 connections.*only slow.*a query on the client itself/);
  });
});
