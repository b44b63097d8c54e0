/**
 * A Redis that has restarted may have forgotten held locks. So for a grace period nobody gets a lock, while the previous holders restore
 * theirs. This file decides which starts of Redis get such a grace period.
 */
import type { RecentStart } from './lock-core.types.js';
import type { RedisClock } from './redis-clock.js';
import { ServerStart } from './server-start.js';

/**
 * Says which starts of Redis are followed by a grace period. A restarted Redis may have forgotten held locks. In the grace period no call
 * gets a lock, so that the holders can restore theirs.
 * - `seen`: only a restart that happens after this process has first connected.
 * - `young`: also an earlier start, but that grace period ends once Redis has run for {@link RECENT_START_MS}. This is the default of
 *   `redisLock()`. Users can't pass this value.
 * - `always`: every start, with the full grace period.
 */
export type AfterRestart = 'seen' | 'young' | 'always';

/**
 * If a process first connects to a Redis that has run for less than this time, it takes no lock until Redis has run that long. Redis may
 * have restarted and forgotten held locks, and their holders need time to restore them.
 *
 * The value equals the default `ttl`. It is enough for a longer `ttl` too, because holders restore their locks as soon as they reconnect.
 * So one value fits all locks, and an application has to wait only once, at startup.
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
   * Checks whether Redis has started so recently that it may have forgotten a held lock. If so, returns the start time, and for how many
   * milliseconds after the start no call may get the lock. That period is at most `wanted`.
   */
  recentStart(wanted: number, clock: RedisClock | undefined, now: number): RecentStart | undefined {
    const gracePeriod = Math.min(wanted, this.maxGracePeriod);
    const startedAt = this.start?.ifRecent(gracePeriod, clock, now);
    return startedAt === undefined ? undefined : { startedAt, gracePeriod };
  }

  /**
   * How many milliseconds the application's startup must still wait because Redis has only just started, and may have forgotten held locks.
   * The wait ends when Redis has run for {@link RECENT_START_MS}.
   */
  remainingYouth(now: number): number {
    return Math.max(0, this.youth - (this.start?.ageAt(now) ?? Infinity));
  }
}
