import { Random } from 'test/support/random';
import { RedisClock } from './redis-clock.js';
import { ServerStart } from './server-start.js';

const START = 1_800_000_000_000;
const AHEAD = 9 * 3_600_000;

/** Queries at a local time, just after a reply by the right clock. The server has started at the local time 0. */
function ask(start: ServerStart, gracePeriod: number, now: number): string | undefined {
  const clock = new RedisClock();
  clock.observe(START + now, now, now);
  return start.ifRecent(gracePeriod, clock, now);
}

describe('the start of Redis', () => {
  it('stays as it is without a clock step, whatever the ttls are', () => {
    const random = new Random(1);
    const start = new ServerStart(START, START + 50, 50);
    for (let now = 50; now < 20_000; now += random.between(0, 200)) {
      const ttl = random.between(100, 20_000);
      expect(ask(start, ttl, now)).toBe(now > ttl ? undefined : `${START}000`);
    }
  });

  it('keeps its whole grace period, and no more, after a correction', () => {
    const start = new ServerStart(START + AHEAD, START + AHEAD + 50, 50);
    expect(Number(ask(start, 1_000, 1_000))).toBeGreaterThanOrEqual(START * 1_000);
    expect(ask(start, 1_000, 1_010)).toBeUndefined();
    expect(ask(start, 5_000, 1_010)).toBeDefined();
    expect(ask(start, 1_000, AHEAD)).toBeUndefined();
  });

  it('counts from the handshake if the uptime is negative', () => {
    const start = new ServerStart(START + AHEAD, START + 7_000, 7_000);
    expect(ask(start, 1_000, 8_000)).toBe(`${START + 7_000}000`);
    expect(ask(start, 1_000, 8_001)).toBeUndefined();
  });
});
