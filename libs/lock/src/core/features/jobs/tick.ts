import { hash } from 'node:crypto';
import { MAX_KEY_BYTES } from '../../../contracts/keys/lock-key.js';
import { HELD_AT_LEAST, type LockStrategy } from '../../../contracts/lock-strategy.js';

/** One moment of a schedule, which is the same on all servers. Both are milliseconds since 1970, and part of the claim's key. */
export interface Tick {
  readonly at: number;
  /** When the scheduler fires next. The same as `at` for a job that runs once. */
  readonly until: number;
}

/** A tick, and when a server fires it. For a cron that is `tick.at`. */
export interface Due {
  readonly at: number;
  readonly tick: Tick;
  /** True for an interval. Another server may fire it at any other time until `tick.until`. */
  readonly isSlot?: boolean;
}

/** The most by which a server's clock may be wrong. A tick stays claimed for that long after the next one is due. */
export const MAX_CLOCK_ERROR_MS = 600_000;

/**
 * The key of a tick's claim. Processes of all releases must agree on it. The span tells apart an hourly and a daily job of one key.
 * A key that is too long with it is replaced by its digest.
 */
export function claimKey({ at, until }: Tick, key: string): string {
  const whole = `@tick:${at}-${until}:${key}`;
  if (Buffer.byteLength(whole) <= MAX_KEY_BYTES) return whole;
  return `@tick:${at}-${until}:${hash('sha256', key)}`;
}

/** Whether a process has completed the claim of a tick. A claim can also be busy by an unanswered try, or by a grace period. */
export async function isClaimed(strategy: LockStrategy, key: string, tick: Tick): Promise<boolean> {
  const claim = await strategy.inspect?.(claimKey(tick, key));
  return claim?.holders?.some(({ name }) => name === HELD_AT_LEAST) === true;
}
