/** A **tick** is one scheduled time of a job. A server **claims** a tick by locking a key for it, so that only one server runs it. */
import { hash } from 'node:crypto';
import { MAX_KEY_BYTES } from '../../../contracts/keys/lock-key.js';
import type { LockStrategy } from '../../../contracts/lock-strategy.js';

/**
 * A tick is the same on all servers. Both fields are milliseconds since 1970, and are part of its
 * {@link claimKey}.
 */
export interface Tick {
  readonly at: number;
  /** The time of the job's next tick. Equal to `at` for a job that runs only once. */
  readonly until: number;
}

/** A tick, and the moment at which this server fires it (`at`). For a cron job, that moment is `tick.at`. */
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
 * The largest error of a server's clock that is tolerated. A claim lasts this long beyond the next tick, so
 * that a server with a slow clock doesn't run the claimed tick again. A claim never lasts longer than
 * `MAX_TIMER_MS`, about 24 days.
 */
export const MAX_CLOCK_ERROR_MS = 600_000;

/**
 * The format of this key must never change, because old and new releases run side by side.
 *
 * `until` tells apart an hourly and a daily job with the same key. If the result would be too long, the job's
 * key is hashed.
 */
export function claimKey({ at, until }: Tick, key: string): string {
  const whole = `@tick:${at}-${until}:${key}`;
  if (Buffer.byteLength(whole) <= MAX_KEY_BYTES) return whole;
  return `@tick:${at}-${until}:${hash('sha256', key)}`;
}

/**
 * Whether some process has really claimed a tick. A busy {@link claimKey} alone is no proof. The key is also
 * busy if the store's response to a request was lost, and all keys are busy for a while after the store
 * restarts.
 */
export async function isClaimed(strategy: LockStrategy, key: string, tick: Tick): Promise<boolean> {
  const claim = await strategy.inspect?.(claimKey(tick, key));
  return claim?.holders?.some(({ closedBy }) => closedBy === 'holdAtLeast') === true;
}
