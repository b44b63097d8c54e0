/** A **tick** is one scheduled time of a job. A server **claims** a tick by locking a key for it, so that only one server runs it. */
import { hash } from 'node:crypto';
import { MAX_KEY_BYTES } from '../../../contracts/keys/lock-key.js';
import { HELD_AT_LEAST, type LockStrategy } from '../../../contracts/lock-strategy.js';

/** One scheduled time of a job, which is the same on all servers. Both fields are milliseconds since 1970, and part of the claim's key. */
export interface Tick {
  readonly at: number;
  /** When the scheduler fires next. The same as `at` for a job that runs once. */
  readonly until: number;
}

/** A tick, and the time at which this server fires it. For a cron job, that time is `tick.at`. */
export interface Due {
  readonly at: number;
  readonly tick: Tick;
  /** True for `@Interval`, whose tick is a time slot. Another server may fire the same tick at any other time until `tick.until`. */
  readonly isSlot?: boolean;
}

/** The largest error of a server's clock that is tolerated. A tick stays claimed for this long after the next tick is due. */
export const MAX_CLOCK_ERROR_MS = 600_000;

/**
 * The key that a server locks to claim a tick, so that no other server runs it. Processes of all releases must agree on this format.
 * `until` tells apart an hourly and a daily job with the same key. If the result would be too long, the job's key is replaced by its hash.
 */
export function claimKey({ at, until }: Tick, key: string): string {
  const whole = `@tick:${at}-${until}:${key}`;
  if (Buffer.byteLength(whole) <= MAX_KEY_BYTES) return whole;
  return `@tick:${at}-${until}:${hash('sha256', key)}`;
}

/**
 * Whether a process has completed its claim of a tick. A busy claim key doesn't prove that, because the key can also be busy after a
 * request whose response was lost, or during a grace period.
 */
export async function isClaimed(strategy: LockStrategy, key: string, tick: Tick): Promise<boolean> {
  const claim = await strategy.inspect?.(claimKey(tick, key));
  return claim?.holders?.some(({ name }) => name === HELD_AT_LEAST) === true;
}
