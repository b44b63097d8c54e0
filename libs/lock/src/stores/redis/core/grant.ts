import type { Caller, Conversation } from './lock-core.types.js';
import type { ReportedGrant } from './reply-parser.js';

/**
 * The two records that this process and Redis both keep for a lock. An `Entry` is a place in the lock's waiting queue. A `Grant` is the
 * lock itself, once Redis has given it to the process. Times are by the local clock, unless they say otherwise.
 */

/** One place in a lock's waiting queue in Redis. Calls of this process that requested the lock at about the same time share one entry. */
export interface Entry {
  readonly id: number;
  /**
   * How many calls of this process may get the lock, one after another, when this queue entry's turn comes. Redis reserves a fencing token
   * for each of them.
   */
  count: number;
  readonly lease: number;
  /**
   * If Redis loses its data, it gives the lock to nobody for this many milliseconds, so that a holder can restore its lock. This is the
   * longest such time ({@link gracePeriodOf}) among the calls that share this queue entry.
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
   * Calls are numbered in order of arrival (`Waiter.order`). This is the number of the last call that may share this queue entry. It is
   * Infinity with the option `bypass`, which lets later calls join too.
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
   * The token of the `Grant` through which this call first got the lock. It can differ from the current grant's token, if Redis has lost
   * its data and has granted the lock to this process again. A forced release may still name this older token.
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
  /**
   * Redis can grant a lock to several calls of this process at once, which then hold it in turn. This is the first call's fencing token, as
   * 16 digits. Each further call gets the next number.
   */
  readonly token: string;
  /**
   * The places in Redis' waiting queue that have got the lock, in the text format of the Lua scripts. It is kept to identify them in later
   * commands.
   */
  readonly text: string;
  /** For how many calls of this process Redis has granted the lock at once. They hold it one after another. */
  readonly count: number;
  /**
   * Calls are numbered in order of arrival (`Waiter.order`). This process may pass the lock on to its own calls only up to this number. A
   * later call has to queue in Redis, or it would overtake the waiters of other processes.
   */
  readonly last: number = 0;
  readonly lease: number = 0;
  /**
   * If Redis loses its data, it gives the lock to nobody for this many milliseconds, so that a holder can restore its lock. This is the
   * longest such time ({@link gracePeriodOf}) among the calls for which Redis has granted the lock.
   */
  readonly gracePeriod: number = 0;
  /** How many holders the lock may have at once. It is 1 for an exclusive lock. */
  readonly limit: number = 1;
  /**
   * How many calls of this process have held the lock since Redis granted it. The lock is passed on to further calls until this reaches
   * `count`. `extend()` sets it to `count` at once, to stop that.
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

  /**
   * Creates the record of a lock that Redis has just granted to this process.
   *
   * @param left - milliseconds for which Redis keeps the lock, counted from `since`
   */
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
   * The local time at which this process stops keeping the lock. That is normally the end of the lease. If the holder has finished, and
   * only its `holdAtLeast` keeps the lock closed, it is the end of `holdAtLeast` if that comes first.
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
   * Whether too little of the lease is left to give the lock to this call, so that the lease must be renewed first. The call needs half a
   * `ttl`, in case it starts slowly. It also needs its whole `holdAtLeast`, or a crash would free the lock too early.
   *
   * It is false right after a full renewal. The lease is then short only because the reply was slow, and another renewal would do no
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
    // Frees the lock at once if the call's `holdAtLeast` has been reset to 0. That happens when a call gives the lock back without having
    // run its method.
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
   * Continues the current holder of an older grant under this new grant. Redis has lost the lock's data, but has then granted the lock to
   * this process again, so the holder needn't be interrupted.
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
    // Keeps this process from passing the extended lock directly to its next waiting call. That call would inherit the long lease, and if
    // the process then died, others would be locked out for that long.
    this.served = this.count;
    this.renewAt = now;
  }

  /**
   * Returns the duration, in milliseconds, that the next renewal requests from Redis. That is normally one `ttl`, and no more, because
   * others have to wait that long if the holder dies.
   *
   * It is longer if the holder has called `extend`, or already relies on a longer lease. Redis may have lost the lock, so each renewal must
   * cover all of that time.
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
   * Records that Redis has confirmed the lock until `deadline`.
   *
   * @param isReply - true for a reply to a command on the current connection, and false for a Pub/Sub message. Redis' `WAIT` covers only
   *   the writes of its own connection, so only after a reply can `WAIT` show that the replicas have the lock.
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
    // Reports success to a holder that waits in `extend()`, but only if this renewal was sent after that call. An older renewal doesn't
    // prove that the holder still has the lock, because another process may have got it since.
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
    // Renews earlier if needed, so that a holder always has two thirds of its `ttl` left. This rule is skipped without a holder. A renewal
    // doesn't lengthen the lease then, so the rule would trigger renewals endlessly.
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
 * Returns how many milliseconds Redis must keep the lock for this call: its `ttl`, or its `holdAtLeast` if that is longer. 500 ms are added
 * to `holdAtLeast`, because that time starts only when Redis' reply has arrived.
 */
export function leaseOf({ ttl, holdAtLeast }: Caller): number {
  return Math.max(Math.ceil(ttl), holdAtLeast === 0 ? 0 : leaseFor(holdAtLeast) + 500);
}

/**
 * The least time that a holder with a long `holdAtLeast` gets to reconnect and restore its lock after Redis has lost data, in milliseconds.
 * It matters if the holder's `ttl` is shorter.
 */
const RECONNECT_TIME = 10_000;

/**
 * Returns the grace period for a call. After Redis may have lost its data, it grants the lock to nobody for this long, so that a holder
 * which Redis has forgotten can restore its lock.
 *
 * The period is as long as the call's lease. It is capped at the `ttl` or 10 seconds, whichever is longer, so that a `holdAtLeast` of hours
 * doesn't keep all servers from running the next job.
 */
export function gracePeriodOf(call: Caller): number {
  return Math.min(leaseOf(call), Math.max(Math.ceil(call.ttl), RECONNECT_TIME));
}
