/**
 * A Redis that has restarted may have forgotten held locks. This file decides after which starts a grace period keeps locks closed, so that
 * their holders can reclaim them.
 */
import type { RecentStart } from './lock-core.types.js';
import type { RedisClock } from './redis-clock.js';
import { ServerStart } from './server-start.js';

/**
 * Which starts of Redis begin a grace period, in which no call gets a lock, so that forgotten holders can restore theirs. An empty Redis
 * can't tell whether it is new, or has forgotten held locks.
 * - `seen`: only a restart that this process saw.
 * - `young`: also a start before this process first connected, until Redis has run for {@link RECENT_START_MS}. This is the default of
 *   `redisLock()`, and users can't write it as a value of the option.
 * - `always`: every start, for a whole grace period.
 */
export type AfterRestart = 'seen' | 'young' | 'always';

/**
 * For how long after its start a Redis that this process meets for the first time grants no lock, so that forgotten holders can restore
 * theirs. It equals the default `ttl`. Holders with a longer `ttl` need no more time, because they restore their locks as soon as they have
 * reconnected. With a fixed limit, an application can wait at startup until no call is affected.
 */
export const RECENT_START_MS = 10_000;

/** What a Redis server reports about itself when a connection opens. Times are milliseconds of the server's clock. */
export interface Handshake {
  /** Redis' `run_id`, which changes with every start of the server. This and `startedAt` are undefined if INFO is forbidden. */
  readonly runId: string | undefined;
  readonly startedAt: number | undefined;
  readonly wasReplica: boolean;
  readonly now: number;
}

/**
 * Detects that the Redis server at one address has restarted, and so may have forgotten locks. It compares what the server reports on each
 * new connection.
 */
export class RestartWatch {
  private runId: string | undefined;
  private start: ServerStart | undefined;
  private maxGracePeriod = Infinity;

  constructor(
    private readonly afterRestart: AfterRestart,
    private readonly youth = RECENT_START_MS,
  ) {}

  /** Records what the server has reported on a new connection. `now` is the local time just after that report. */
  see({ runId, startedAt, wasReplica, now: redisNow }: Handshake, now: number): void {
    const isFirst = this.runId === undefined;
    // A new `run_id` means a restart, unless the server is a replica that was promoted in a failover. That server has the data of the
    // former master.
    const hasRestarted = !isFirst && runId !== this.runId && !wasReplica;
    // If the same server now reports a start in the future, its clock was set back. The start time from the earlier connection is more
    // reliable then, and is kept.
    const isKnown = runId === this.runId && startedAt !== undefined && startedAt > redisNow;
    this.runId = runId;
    const isUnseen = this.afterRestart === 'young' && isFirst;
    if (!hasRestarted && !isUnseen && (this.afterRestart !== 'always' || isKnown)) return;
    this.start = startedAt === undefined ? undefined : new ServerStart(startedAt, redisNow, now);
    this.maxGracePeriod = isUnseen ? this.youth : Infinity;
  }

  /**
   * Returns the server's start if it is so recent that the server may have forgotten a holder, and for how long after that start the lock
   * stays closed: `wanted` milliseconds at most.
   */
  recentStart(wanted: number, clock: RedisClock | undefined, now: number): RecentStart | undefined {
    const gracePeriod = Math.min(wanted, this.maxGracePeriod);
    const startedAt = this.start?.ifRecent(gracePeriod, clock, now);
    return startedAt === undefined ? undefined : { startedAt, gracePeriod };
  }

  /**
   * Milliseconds until a Redis that may have forgotten locks has run for {@link RECENT_START_MS}, or 0. The application's startup waits
   * this long.
   */
  remainingYouth(now: number): number {
    return Math.max(0, this.youth - (this.start?.ageAt(now) ?? Infinity));
  }
}
