import type { Caller, Conversation } from './lock-core.types.js';
import type { ReportedGrant } from './reply-parser.js';

/*
 * The two things that both this process and Redis keep track of. An entry waits in the queue, and a grant is what the first entries become
 * when they get the lock. Times are of the local clock, unless they say otherwise.
 */

/** One place in a lock's waiting queue in Redis. Calls of this process that requested the lock at about the same time share one entry. */
export interface Entry {
  readonly id: number;
  /** How many calls may get the lock through this queue entry. Redis sets aside a fencing token for each. */
  count: number;
  readonly lease: number;
  /**
   * For how many milliseconds Redis keeps the lock closed after it has lost data, so that a holder can restore it: the longest {@link
   * gracePeriodOf} the calls in this queue entry.
   */
  gracePeriod: number;
  /** How many holders the lock may have at once, including this queue entry's own. With a limit above 1, the entry is for a single call. */
  readonly limit: number;
  /** False for a call with `waitTime: 0`. Redis gives such a call the lock at once or refuses it, and never queues it. */
  readonly waits: boolean;
  /** When the first call of this queue entry requested the lock. */
  readonly askedAt: number;
  ticket: string;
  /**
   * The sequence number (`Waiter.order`) of the last call that may get the lock through this queue entry. With `bypass`, it is Infinity.
   */
  last: number;
  /** How many waiting calls share this queue entry. */
  waiters: number;
  state: 'unsent' | 'sent' | 'queued' | 'granted';
  /** The lock that Redis has granted to this process for this queue entry. Undefined while the entry waits. */
  grant: Grant | undefined;
  /**
   * Whether this queue entry was ever sent, on any connection. If so, Redis may have queued it or given it the lock, and it has to be
   * cancelled when its calls leave.
   */
  isKnown: boolean;
  /** The time on Redis' clock at which Redis last reported this queue entry as waiting or granted. It shows which messages are outdated. */
  reportedAt: number;
}

/** Formats an entry of the lock's waiting queue as the Lua scripts expect it. */
export function textOf({ id, count, lease, limit }: Entry): string {
  return `${id}:${count}:${lease}:${limit}`;
}

/** The call that has the lock. */
interface Holder {
  readonly call: Caller;
  /**
   * The token under which Redis had granted the lock to this process when the call got it. Redis may have lost its data since, and granted
   * the lock to the process again under a new token.
   */
  readonly grantToken: string;
  /** The time until which the holder has asked to extend the lock, while Redis' reply is pending. 0 if no extension is pending. */
  extendUntil: number;
}

/**
 * A lock that Redis has granted to this process for a limited time. The process passes it from one of its waiting calls to the next,
 * without asking Redis again.
 */
export class Grant {
  /** The fencing token for the first call that gets the lock through this grant, as 16 digits. Each further call gets the next number. */
  readonly token: string;
  /** The entries of the waiting queue for which Redis has granted the lock, in the format of the Lua scripts. */
  readonly text: string;
  /** How many calls may get the lock through this grant, one after another. */
  readonly count: number;
  /**
   * The sequence number (`Waiter.order`) of the last call that may get the lock through this grant. Later calls would overtake the waiters
   * of other processes.
   */
  readonly last: number = 0;
  readonly lease: number = 0;
  /**
   * For how many milliseconds Redis keeps the lock closed after it has lost data, so that a holder can restore it: the longest {@link
   * gracePeriodOf} the calls that this grant is for.
   */
  readonly gracePeriod: number = 0;
  /** How many holders the lock may have at once. It is 1 for an exclusive lock. */
  readonly limit: number = 1;
  /**
   * How many calls have got the lock through this grant so far. It jumps to `count` when a holder extends the lock, so that no further call
   * gets it.
   */
  served = 0;
  holder: Holder | undefined;
  /** The fencing token of the call that holds the lock, or of the last call that held it. */
  holderToken: number | undefined;
  /** The end of the last holder's `holdAtLeast`. Until then the lock stays closed for other processes. */
  keptUntil = 0;
  /** The local time at which the lease ends. From then on, another process may have the lock. */
  deadline: number;
  /** The local time at which the next renewal is due. Infinity while a renewal awaits its reply. */
  renewAt = 0;
  /** When a reply from Redis last reported the lease, and how many milliseconds of the lease were left then. */
  private renewedAt: number;
  private renewedFor: number;
  /** When the holder last called `extend()`. */
  private extendedAt = -Infinity;
  /**
   * How far Redis' replicas are in confirming this lock. `WAIT` covers only the writes of its own connection. So the lock first has to be
   * written on the current connection, then `WAIT` is sent (`asked`), and then enough replicas have it (`done`).
   */
  replication: 'not written' | 'written' | 'asked' | 'done';
  /**
   * Identifies the connection on which Redis has granted or last renewed the lock. If Redis then lacks the lock on that same connection, a
   * restart can't be the cause.
   */
  confirmedIn: Conversation | undefined;
  /** When Redis last confirmed that this process has the lock. */
  private confirmedAt: number;

  /** @param left - milliseconds for which Redis keeps the lock, counted from `since` */
  constructor(
    { token, text, count }: ReportedGrant,
    entries: readonly Entry[],
    since: number,
    left: number,
    now: number,
    isReply: boolean,
  ) {
    this.token = token;
    this.text = text;
    this.count = count;
    for (const { last, lease, gracePeriod, limit } of entries) {
      this.last = Math.max(this.last, last);
      this.lease = lease;
      this.gracePeriod = Math.max(this.gracePeriod, gracePeriod);
      this.limit = limit;
    }
    this.deadline = deadlineOf(since, left);
    this.confirmedAt = now;
    this.renewedAt = isReply ? now : -Infinity;
    this.renewedFor = left;
    this.replication = isReply ? 'written' : 'not written';
    this.scheduleRenewal();
  }

  /**
   * When this process's use of the lock ends: at the end of the lease, or earlier at the end of `holdAtLeast` if the holder has already
   * released it.
   */
  get endsAt(): number {
    const { deadline, holder, keptUntil } = this;
    return holder === undefined && keptUntil > 0 ? Math.min(deadline, keptUntil) : deadline;
  }

  /** Whether a call holds the lock, or the `holdAtLeast` of an earlier call still keeps it closed. */
  isInUse(now: number): boolean {
    return this.holder !== undefined || this.keptUntil > now;
  }

  /**
   * Whether the lease must be renewed before this call gets the lock. With less than half a `ttl` left, a slow start could use up the rest.
   * With less than `holdAtLeast` left, a crash would free the lock too early.
   *
   * It is false if Redis has just given the lease its full length. Then a slow reply has made it short, and another renewal would do no
   * better.
   */
  isTooShortFor(call: Caller, now: number): boolean {
    if (this.deadline - now >= Math.max(call.holdAtLeast, call.ttl / 2)) return false;
    return this.renewedAt !== now || this.renewedFor < leaseOf(call);
  }

  /** Gives the lock to a call. Returns its fencing token. */
  serve(call: Caller, now: number): number {
    const token = Number(this.token) + this.served;
    this.served += 1;
    this.holderToken = token;
    this.holder = { call, grantToken: this.token, extendUntil: 0 };
    this.keptUntil = call.holdAtLeast === 0 ? 0 : now + call.holdAtLeast;
    this.scheduleRenewal();
    return token;
  }

  /**
   * Removes the current holder, which has released the lock. With `lostBy`, the holder is told that it has lost the lock for that reason.
   */
  endHolder(lostBy?: string): void {
    const { holder } = this;
    if (holder === undefined) return;
    this.holder = undefined;
    // Reads `holdAtLeast` again, because a call whose method never ran sets it to 0 before the release, so that the lock is free at once.
    if (holder.call.holdAtLeast === 0) this.keptUntil = 0;
    if (lostBy !== undefined) holder.call.lost(lostBy);
    if (holder.extendUntil > 0) holder.call.extended(lostBy === undefined ? undefined : new Error(lostBy));
  }

  /** Takes the lock from its holder, and ends the `holdAtLeast` of that call. */
  forceHolder(): void {
    this.endHolder('it was released by force');
    this.keptUntil = 0;
  }

  /**
   * Moves the holder of an older grant to this one. Redis has lost the older grant, but has given the lock to the same process again, so
   * the holder can go on.
   */
  takeOver({ holder, holderToken, keptUntil }: Grant, now: number): void {
    this.holder = holder;
    this.holderToken = holderToken;
    this.keptUntil = keptUntil;
    this.scheduleRenewal();
    if (holder !== undefined && holder.extendUntil > 0) this.extend(holder.extendUntil, now);
  }

  /** Makes a renewal due at once after a reconnect or a Cluster redirection. Its reply shows whether Redis still has the lock. */
  resend(now: number): void {
    this.renewAt = now;
    if (this.replication !== 'done') this.replication = 'not written';
  }

  /** Records that the holder wants the lock until the given time. The command is sent at once, even if a renewal still awaits its reply. */
  extend(until: number, now: number): void {
    if (this.holder !== undefined) this.holder.extendUntil = until;
    this.extendedAt = now;
    // After an extension, no further call gets the lock through this grant. That call would inherit the long lease, and if its process
    // died, others would be locked out for that long.
    this.served = this.count;
    this.renewAt = now;
  }

  /**
   * Returns the lease, in milliseconds, that a renewal requests: one `ttl`, or all the time that the holder already relies on if that is
   * longer, because Redis may have lost the lock and has to restore it. Only `extend` asks for more than that, because if the holder dies,
   * others wait until the lease ends.
   */
  leaseToRenew(now: number): number {
    const { holder, keptUntil, deadline } = this;
    const relied = Math.ceil((Math.max(deadline, keptUntil) - now) / 0.99);
    if (holder === undefined) return relied;
    return Math.max(Math.ceil(holder.call.ttl), relied, leaseFor(holder.extendUntil - now));
  }

  renewSoon(now: number): void {
    if (this.renewAt !== Infinity) this.renewAt = now;
  }

  /**
   * Records that Redis has confirmed the lock until `deadline`. `isReply` is true for a reply on the current connection, whose write `WAIT`
   * can then confirm. It is false for a Pub/Sub message.
   */
  confirm(deadline: number, now: number, isReply: boolean): void {
    if (isReply && this.replication === 'not written') this.replication = 'written';
    this.deadline = Math.max(this.deadline, deadline);
    this.confirmedAt = now;
    this.scheduleRenewal();
  }

  /** Records a successful renewal: Redis keeps the lock for `left` milliseconds, counted from `sentAt`. */
  renewed(sentAt: number, left: number, now: number, isCurrent: boolean): void {
    const { renewAt } = this;
    if (isCurrent) this.renewAt = now;
    this.renewedAt = now;
    this.renewedFor = left;
    this.confirm(deadlineOf(sentAt, left), now, isCurrent);
    // The reply to a renewal that was sent before the holder called `extend()` doesn't answer that call, because another process may have
    // got the lock in between. The extension waits for the reply to its own command.
    if (sentAt < this.extendedAt) this.renewAt = renewAt;
    else if (this.holder !== undefined && this.holder.extendUntil <= this.deadline)
      this.endExtension(undefined);
  }

  /**
   * Schedules a retry after Redis has rejected a renewal, or too few replicas have confirmed it. A pending `extend()` fails, and the lease
   * keeps its old end.
   */
  renewalFailed(error: Error, retryAt: number): void {
    this.renewAt = retryAt;
    this.endExtension(error);
  }

  /** Reports success or failure to the holder, if it is waiting for the result of `extend()`. */
  endExtension(failure: Error | undefined): void {
    const { holder } = this;
    if (holder === undefined || holder.extendUntil === 0) return;
    holder.extendUntil = 0;
    holder.call.extended(failure);
  }

  /**
   * Schedules the next renewal a third of the `ttl` after Redis last confirmed the lock. That holds even for a much longer lease, because a
   * renewal is how the process notices that Redis has lost the lock.
   */
  private scheduleRenewal(): void {
    if (this.renewAt === Infinity) return;
    const ttl = this.holder?.call.ttl ?? this.lease;
    this.renewAt = this.confirmedAt + ttl / 3;
    // With a holder, the renewal comes earlier if less than two thirds of the `ttl` would be left. Without a holder, a renewal doesn't
    // lengthen the lease, so that rule would cause renewals in an endless loop.
    if (this.holder !== undefined) this.renewAt = Math.min(this.renewAt, this.deadline - (ttl * 2) / 3);
  }
}

/**
 * Returns the time until which a holder can rely on a lease that began at `beganAt`. It leaves a margin for late timers, and for clocks
 * that count whole milliseconds. The result is rounded down to a hundredth of the lease, so that thousands of locks are renewed at the same
 * moment, and share timers and packets.
 */
export function deadlineOf(beganAt: number, lease: number): number {
  const window = lease / 100;
  return Math.floor((beganAt + lease - 2) / window - 1) * window;
}

/** Returns the lease to request from Redis, so that `duration` milliseconds remain after `deadlineOf` has subtracted its safety margin. */
function leaseFor(duration: number): number {
  return Math.ceil((duration + 4) / 0.98);
}

/**
 * Returns the lease that a call needs, in milliseconds: its `ttl`, or enough for its `holdAtLeast`. The latter gets 500 ms more for a slow
 * reply, because `holdAtLeast` counts from when the caller has the lock.
 */
export function leaseOf({ ttl, holdAtLeast }: Caller): number {
  return Math.max(Math.ceil(ttl), holdAtLeast === 0 ? 0 : leaseFor(holdAtLeast) + 500);
}

/** Milliseconds that a holder with `holdAtLeast` has to reconnect, however short its `ttl` is. */
const RECONNECT_TIME = 10_000;

/**
 * Returns the grace period for a call: how long Redis grants the lock to nobody after it may have lost data, so that a forgotten holder can
 * restore its lock. That is the call's lease, but at most its `ttl` or 10 seconds, whichever is longer. With a `holdAtLeast` of hours, no
 * server could otherwise run the next job.
 */
export function gracePeriodOf(call: Caller): number {
  return Math.min(leaseOf(call), Math.max(Math.ceil(call.ttl), RECONNECT_TIME));
}
