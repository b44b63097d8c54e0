/**
 * A Redis that has restarted may have forgotten held locks. This file decides after which starts a grace period keeps locks closed, so that
 * their holders can reclaim them.
 */
import type { RecentStart } from './lock-core.types.js';
import type { RedisClock } from './redis-clock.js';
import { ServerStart } from './server-start.js';

/**
 * Which starts of Redis begin a grace period. An empty Redis can't tell whether it is new, or has forgotten held locks.
 * - `seen`: a restart that this process saw.
 * - `young`: those, and a start before the first connection, until Redis has run for {@link RECENT_START_MS}. It is the default of
 *   `redisLock()`, and no value of its option.
 * - `always`: every start, for a whole grace period.
 */
export type AfterRestart = 'seen' | 'young' | 'always';

/**
 * The default `ttl`. Holders with a longer one need no more, because they reclaim their locks as soon as they have reconnected. The
 * limit lets an application wait at startup until no call meets a grace period.
 */
export const RECENT_START_MS = 10_000;

/** What a server tells at a handshake. Times are milliseconds of its clock. */
export interface Handshake {
  /** Changes with every start. Undefined where INFO is forbidden, as is `startedAt`. */
  readonly runId: string | undefined;
  readonly startedAt: number | undefined;
  readonly wasReplica: boolean;
  readonly now: number;
}

/** Decides by the handshakes with one address whether its server may have forgotten locks. */
export class RestartWatch {
  private runId: string | undefined;
  private start: ServerStart | undefined;
  private maxGracePeriod = Infinity;

  constructor(
    private readonly afterRestart: AfterRestart,
    private readonly youth = RECENT_START_MS,
  ) {}

  /** Takes a handshake, and the local time after it. */
  see({ runId, startedAt, wasReplica, now: redisNow }: Handshake, now: number): void {
    const isFirst = this.runId === undefined;
    // A promoted replica is another server, and has the data of the last one.
    const hasRestarted = !isFirst && runId !== this.runId && !wasReplica;
    // After the clock was set back, an earlier handshake with this server tells more about its age.
    const isKnown = runId === this.runId && startedAt !== undefined && startedAt > redisNow;
    this.runId = runId;
    const isUnseen = this.afterRestart === 'young' && isFirst;
    if (!hasRestarted && !isUnseen && (this.afterRestart !== 'always' || isKnown)) return;
    this.start = startedAt === undefined ? undefined : new ServerStart(startedAt, redisNow, now);
    this.maxGracePeriod = isUnseen ? this.youth : Infinity;
  }

  /** See `Conversation.server`. */
  recentStart(wanted: number, clock: RedisClock | undefined, now: number): RecentStart | undefined {
    const gracePeriod = Math.min(wanted, this.maxGracePeriod);
    const startedAt = this.start?.ifRecent(gracePeriod, clock, now);
    return startedAt === undefined ? undefined : { startedAt, gracePeriod };
  }

  /** Milliseconds until a start that counts is no longer young, or 0. */
  remainingYouth(now: number): number {
    return Math.max(0, this.youth - (this.start?.ageAt(now) ?? Infinity));
  }
}
