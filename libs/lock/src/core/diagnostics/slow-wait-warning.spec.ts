import { Logger } from '@nestjs/common';
import { eventOf } from '../../contracts/lock-events.js';
import type { LockStrategy } from '../../contracts/lock-strategy.js';
import { LockTracker, type TrackedLock } from './lock-tracker.js';
import { SlowWaitWarning } from './slow-wait-warning.js';

describe('the warning of a slow wait', () => {
  const warn = jest.spyOn(Logger.prototype, 'warn').mockImplementation();
  const event = eventOf({ label: 'Shop.sell', template: 'stock:<id>' }, 'stock:42', 'default');
  const strategyThat = (inspect: LockStrategy['inspect']): LockStrategy => ({ inspect }) as LockStrategy;
  const busy = strategyThat((key) =>
    Promise.resolve({
      key,
      held: true,
      holders: [{ name: 'server 1', since: new Date(Date.now() - 2_400) }],
      waiters: ['a', 'b', 'c'],
    }),
  );

  let calls: LockTracker;
  let waits: SlowWaitWarning;
  const wait = (
    strategy: LockStrategy,
    waitTime: number,
    { limit, isMethod = true }: { limit?: number; isMethod?: boolean } = {},
  ): TrackedLock => {
    const request = { key: event.key, waitTime, limit, ttl: 10_000, holdAtLeast: 0 };
    const call = { keys: [event.key], label: event.label, options: {}, args: isMethod ? [] : undefined };
    const waiting = calls.began({ call, event, request, strategy, trace: undefined });
    waits.watch(waiting);
    return waiting;
  };

  beforeEach(() => {
    calls = new LockTracker();
    waits = new SlowWaitWarning(calls.waiting);
    warn.mockClear();
    jest.useFakeTimers();
  });
  afterEach(() => jest.useRealTimers());
  afterAll(() => warn.mockRestore());

  it('names the oldest of several holders, and how many there are', async () => {
    const holders = ['server 1', 'server 2', 'server 3'].map((name) => ({ name }));
    const full = strategyThat((key) => Promise.resolve({ key, held: true, holders, waiters: ['a'] }));
    wait(full, 5_000);
    await jest.advanceTimersByTimeAsync(2_500);
    expect(warn).toHaveBeenCalledWith(
      expect.stringContaining('1 in the queue, held by server 1 and 2 more. '),
    );
  });

  it.each([
    ['batch for a long queue behind a new holder', 20, ['a', 'b'], true, /queue moves.* option batch/],
    [
      'no batch for a single waiter behind a new holder',
      20,
      ['a'],
      true,
      /calls fail sooner instead, lower waitTime, [^.]+\.$/,
    ],
    [
      'nothing about the holder of a free lock',
      undefined,
      ['a', 'b'],
      false,
      /calls fail sooner instead, lower waitTime, [^.]+\.$/,
    ],
    [
      'no batch behind a slow holder, and guesses no cause',
      2_400,
      ['a', 'b'],
      true,
      /calls fail sooner instead, lower waitTime, [^.]+\.$/,
    ],
  ])('advises %s', async (_, heldFor, waiters, held, advice) => {
    waits = new SlowWaitWarning(calls.waiting, calls.holding);
    const holders = () => (heldFor ? [{ name: 'server 1', since: new Date(Date.now() - heldFor) }] : []);
    wait(
      strategyThat((key) => Promise.resolve({ key, held, holders: holders(), waiters })),
      5_000,
    );
    await jest.advanceTimersByTimeAsync(2_500);
    expect(warn.mock.calls).toEqual([[expect.stringMatching(advice)]]);
    expect(String(warn.mock.calls[0][0])).not.toMatch(/batch.*hangs|deadlock/);
  });

  it('advises batch if the store takes the calls of this process for one holder', async () => {
    const holders = [{ name: 'server 1', since: new Date() }];
    const shared = strategyThat((key) => Promise.resolve({ key, held: true, holders, waiters: [] }));
    const [served] = [1, 2, 3].map(() => wait(shared, 5_000));
    await jest.advanceTimersByTimeAsync(2_400);
    calls.taken(served, {} as never);
    calls.ended(served, false);
    await jest.advanceTimersByTimeAsync(100);
    expect(warn).toHaveBeenCalledWith(
      expect.stringMatching(/2 in the queue, .* for 0\.1 s\. .* option batch/),
    );
  });

  it.each([
    ['the pool', 80, /waiting for a connection of the pool/],
    ['batch', 20, /option batch/],
  ])('names %s if the last holder waited %i of 100 ms for a connection', async (_, waited, advice) => {
    const [served] = [1, 2, 3].map(() => wait(busy, 5_000));
    await jest.advanceTimersByTimeAsync(2_300);
    calls.taken(served, {} as never);
    served.work = { hasFailed: false, poolWait: { from: served.takenAt, to: served.takenAt + waited } };
    await jest.advanceTimersByTimeAsync(100);
    calls.ended(served, false);
    await jest.advanceTimersByTimeAsync(100);
    expect(warn.mock.calls).toEqual([[expect.stringMatching(advice)]]);
  });

  it('advises no batch to a call of LockService', async () => {
    const holders = () => [{ name: 'server 1', since: new Date() }];
    wait(
      strategyThat((key) => Promise.resolve({ key, held: true, holders: holders(), waiters: ['a', 'b'] })),
      5_000,
      { isMethod: false },
    );
    await jest.advanceTimersByTimeAsync(2_500);
    expect(warn.mock.calls).toEqual([
      [expect.stringMatching(/calls fail sooner instead, lower waitTime, [^.]+\.$/)],
    ]);
  });

  it("keeps a reader's age after another reader has left", async () => {
    const reader = wait(busy, 500, { limit: Infinity });
    wait(busy, 5_000);
    await jest.advanceTimersByTimeAsync(2_400);
    calls.taken(reader, {} as never);
    calls.ended(reader, false);
    await jest.advanceTimersByTimeAsync(100);
    expect(warn.mock.calls).toEqual([[expect.stringContaining('for 2.4 s. If such waits are usual')]]);
  });

  it('names no holder if the call has got the lock before the store answers', async () => {
    const call = wait(
      strategyThat((key) => (calls.taken(call, {} as never), busy.inspect?.(key) as never)),
      5_000,
    );
    await jest.advanceTimersByTimeAsync(2_500);
    expect(warn).toHaveBeenCalledWith(
      expect.stringContaining('2.5 s for stock:<id>. If such waits are usual'),
    );
  });

  it('comes once in a while, however many wait', async () => {
    for (let caller = 0; caller < 100; caller += 1) wait(busy, 5_000);
    await jest.advanceTimersByTimeAsync(5_000);
    expect(warn).toHaveBeenCalledTimes(1);
    wait(busy, 60_000);
    await jest.advanceTimersByTimeAsync(30_000);
    expect(warn).toHaveBeenCalledTimes(2);
  });

  it('does not come when the wait is over, was short, or never ends', async () => {
    calls.refused(wait(busy, 5_000), new Error('it was over'));
    wait(busy, 999);
    wait(busy, Infinity);
    await jest.advanceTimersByTimeAsync(60_000);
    expect(warn).not.toHaveBeenCalled();
  });

  it('says that the store may be down, and no advice, when it does not answer', async () => {
    wait(
      strategyThat(() => Promise.reject(new Error('down'))),
      5_000,
    );
    await jest.advanceTimersByTimeAsync(2_500);
    expect(warn).toHaveBeenCalledWith(
      "Shop.sell has waited 2.5 s for stock:<id>. The lock store can't say who has the lock: it may be down.",
    );
  });

  it('names a holder whose transaction stands still, also if that took a while to begin', async () => {
    waits = new SlowWaitWarning(calls.waiting, calls.holding);
    const holder = wait(busy, 5_000);
    calls.taken(holder, {} as never);
    await jest.advanceTimersByTimeAsync(300);
    holder.hold = { transaction: { stalledFor: 2_500 } } as never;
    await jest.advanceTimersByTimeAsync(100);
    expect(warn).toHaveBeenCalledWith(
      expect.stringMatching(/has had no query for 2\.5 s.*afterCommit\(\).*don't await it/),
    );
  });
});
