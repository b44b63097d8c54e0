/** A **tick** is one scheduled time of a job. A server **claims** a tick by locking a key for it, so that only one server runs it. */
import { hash } from 'node:crypto';
import { MAX_KEY_BYTES } from '../../../contracts/keys/lock-key.js';
import type { LockStrategy } from '../../../contracts/lock-strategy.js';

/**
 * One scheduled time of a job, which is the same on all servers. Both fields are milliseconds since 1970. They are part of the key that a
 * server locks so that no other server runs this time ({@link claimKey}).
 */
export interface Tick {
  readonly at: number;
  /** The job's next scheduled time after `at`. Equal to `at` for a job that runs only once. */
  readonly until: number;
}

/** A scheduled time of a job (`tick`), and the moment at which this server fires it (`at`). For a cron job, that moment is `tick.at`. */
export interface Due {
  readonly at: number;
  readonly tick: Tick;
  /**
   * True for `@Interval`. Each server's interval timer fires at a different moment, so a run belongs to a period instead of an exact time.
   * Any server may start that run until `tick.until`.
   */
  readonly isSlot?: boolean;
}

/**
 * The largest error of a server's clock that is tolerated. The lock that marks a job's scheduled time as taken lasts this long beyond the
 * next scheduled time, so that a server with a slow clock doesn't run it again. That lock never lasts longer than `MAX_TIMER_MS`, about 24
 * days.
 */
export const MAX_CLOCK_ERROR_MS = 600_000;

/**
 * Returns the key that a server locks to reserve one scheduled run of a job, so that no other server runs it. The format must never change,
 * because old and new releases run side by side.
 *
 * `until`, the next scheduled time, tells apart an hourly and a daily job with the same key. If the result would be too long, the job's key
 * is hashed.
 */
export function claimKey({ at, until }: Tick, key: string): string {
  const whole = `@tick:${at}-${until}:${key}`;
  if (Buffer.byteLength(whole) <= MAX_KEY_BYTES) return whole;
  return `@tick:${at}-${until}:${hash('sha256', key)}`;
}

/**
 * Whether some process has really reserved one scheduled run of a job, by locking its {@link claimKey}. A busy key alone is no proof. The
 * key is also busy if the store's response to a request was lost, and all keys are busy for a while after the store restarts.
 */
export async function isClaimed(strategy: LockStrategy, key: string, tick: Tick): Promise<boolean> {
  const claim = await strategy.inspect?.(claimKey(tick, key));
  return claim?.holders?.some(({ closedBy }) => closedBy === 'holdAtLeast') === true;
}
