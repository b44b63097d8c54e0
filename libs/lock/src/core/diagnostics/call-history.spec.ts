import { randomUUID } from 'node:crypto';
import { LockBusyError } from '../../contracts/lock-error.js';
import type { LockStrategy, StrategyLease } from '../../contracts/lock-strategy.js';
import { CallHistory, ContendedKey, Durations, usualDuration } from './call-history.js';
import { LockTracker } from './lock-tracker.js';
import type { KeyRequest } from '../call/call-spec.js';

function keyRequest(key: string, template?: string): KeyRequest {
  return {
    call: { keys: [key], label: 'Shop.sell', options: {} },
    event: { key, template, strategy: 'default', label: 'Shop.sell' },
    request: { key, waitTime: 0, ttl: 10_000, holdAtLeast: 0 },
    strategy: {} as LockStrategy,
    trace: undefined,
  };
}

const LEASE = { isLost: false } as StrategyLease;

/** Everything that the history keeps. */
function sizeOf({ templates, contended, losses }: CallHistory): number {
  const rings = [losses, ...[...templates.values()].map(({ past }) => past)];
  return [...contended.all().values()]
    .map(({ turnedAway }) => turnedAway.all().length)
    .concat(rings.map((ring) => ring.all().length))
    .reduce((sum, length) => sum + 1 + length, 0);
}

describe('the history of calls', () => {
  it('needs no more for a million keys, each of them taken, lost or turned away', () => {
    const calls = new LockTracker();
    const busy = new LockBusyError({ key: '', waited: 0 });
    for (let number = 0; number < 1_000_000; number += 1) {
      const call = calls.began(keyRequest(`key-${number}`));
      if (number % 50 === 0) {
        calls.refused(call, busy);
      } else {
        calls.taken(call, LEASE);
        calls.ended(call, number % 10 === 0);
      }
    }
    expect(sizeOf(calls.historyOf('default'))).toBeLessThan(4_000);
    expect(calls.waiting.first ?? calls.holding.first).toBeUndefined();
  });

  it.each([
    ['UUIDs', () => randomUUID()],
    ['tenants', (number: number) => `tenant${number}:cart`],
  ])('has room for a job after hundreds of %s', (_what, keyOf) => {
    const calls = new LockTracker();
    for (let number = 0; number < 300; number += 1) calls.began(keyRequest(keyOf(number)));
    calls.began(keyRequest('settle', 'settle'));
    expect(calls.historyOf('default').templates.has('settle')).toBe(true);
  });

  it('counts the wait of a refused call only since another call was served', () => {
    const key = new ContendedKey(keyRequest('stock').event);
    key.served(40_000);
    key.extendRefusals(0, 0, 41_000);
    expect(key.refusedFor(41_000)).toBe(1_000);
  });

  it('counts what happened in steps of ten seconds, and forgets it after fifteen minutes', () => {
    jest.useFakeTimers();
    try {
      const calls = new LockTracker();
      const take = (): void => calls.ended(taken(calls, 'stock:1'), false);
      take();
      jest.advanceTimersByTime(20_000);
      take();
      take();
      const steps = (): readonly number[] =>
        calls.historyOf('default').templates.get('stock:<id>')?.steps(performance.now()).taken ?? [];
      expect(steps().slice(-3)).toEqual([1, 0, 2]);
      jest.advanceTimersByTime(890_000);
      expect(steps().slice(0, 2)).toEqual([2, 0]);
      jest.advanceTimersByTime(10_000);
      expect(steps()).toEqual([]);
    } finally {
      jest.useRealTimers();
    }
  });

  it('spreads a long wait over the time that it took', () => {
    jest.useFakeTimers();
    try {
      const calls = new LockTracker();
      const now = performance.now();
      jest.advanceTimersByTime(10_000 - (now % 10_000));
      const waiting = calls.began(keyRequest('stock:1', 'stock:<id>'));
      jest.advanceTimersByTime(25_000);
      calls.taken(waiting, LEASE);
      const { waited } =
        calls.historyOf('default').templates.get('stock:<id>')?.steps(performance.now()) ?? {};
      expect(waited?.slice(-4)).toEqual([0, 1, 1, 0.5]);
    } finally {
      jest.useRealTimers();
    }
  });
});

function taken(calls: LockTracker, key: string): ReturnType<LockTracker['began']> {
  const call = calls.began(keyRequest(key, 'stock:<id>'));
  calls.taken(call, LEASE);
  return call;
}

describe('the usual duration', () => {
  it.each([0.4, 7, 110, 21_000, 3_600_000])('is right within an eighth for %d ms', (duration) => {
    const durations = new Durations();
    for (let time = 0; time < 20_000; time += 1) durations.add(time % 200 === 0 ? duration * 50 : duration);
    const usual = usualDuration(durations.pairs()) ?? 0;
    expect(Math.abs(usual - duration) / duration).toBeLessThan(1 / 8);
  });

  it('is that of all processes together', () => {
    const [quick, slow] = [new Durations(), new Durations()];
    for (let time = 0; time < 50; time += 1) quick.add(10);
    for (let time = 0; time < 50; time += 1) slow.add(1_000);
    expect(usualDuration([...quick.pairs(), ...slow.pairs()])).toBeGreaterThan(900);
    expect(usualDuration()).toBeUndefined();
  });
});
