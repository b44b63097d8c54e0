import type { Caller, Conversation } from './lock-core.types.js';
import type { ReportedGrant } from './reply-parser.js';

/*
 * The two things that both this process and Redis keep track of. An entry waits in the queue, and a grant is what the first entries become
 * when they get the lock. Times are of the local clock, unless they say otherwise.
 */

/** An entry of Redis' queue. Calls that came together share it. */
export interface Entry {
  readonly id: number;
  /** How many calls it may serve: each needs a fencing token. */
  count: number;
  readonly lease: number;
  /** The longest {@link gracePeriodOf} its calls. */
  gracePeriod: number;
  /** How many grants there may be together, its own included. With more than one, it serves a single call. */
  readonly limit: number;
  /** False for a non-waiting call: it is granted at once, or never queued. */
  readonly waits: boolean;
  /** When its first call requested the lock. */
  readonly askedAt: number;
  ticket: string;
  /** The order of the last call that it may serve. */
  last: number;
  /** How many waiters share it. */
  waiters: number;
  state: 'unsent' | 'sent' | 'queued' | 'granted';
  /** The grant that covers it. */
  grant: Grant | undefined;
  /** Whether Redis may have queued or granted it, because it was sent on any connection. */
  isKnown: boolean;
  /** Redis' time when it last said that it was queued or granted. */
  reportedAt: number;
}

/** An entry as the scripts take it. */
export function textOf({ id, count, lease, limit }: Entry): string {
  return `${id}:${count}:${lease}:${limit}`;
}

/** The call that has the lock. */
interface Holder {
  readonly call: Caller;
  /**
   * The token of the grant that served the call. Redis may have lost that grant since, and given the process another.
   */
  readonly grantToken: string;
  /** The end that the holder requested by `extend`, until Redis has replied, or 0. */
  extendUntil: number;
}

/** The process has the lock for a time, and lends it to its calls one after another. */
export class Grant {
  /** 16 digits. Its calls get this fencing token and the following ones. */
  readonly token: string;
  /** Its entries, as Redis has them. */
  readonly text: string;
  /** How many calls it may serve. */
  readonly count: number;
  /** The order of the last call that it may serve. */
  readonly last: number = 0;
  readonly lease: number = 0;
  /** The longest {@link gracePeriodOf} its calls. */
  readonly gracePeriod: number = 0;
  /** The limit of its entries. */
  readonly limit: number = 1;
  /** How many calls it has served: all, once a holder has extended it. */
  served = 0;
  holder: Holder | undefined;
  /** The fencing token of its holder, or of the last one. */
  holderToken: number | undefined;
  /** The end of the last holder's `holdAtLeast`. Until then the lock stays closed for other processes. */
  keptUntil = 0;
  /** From then on another process may have the lock. */
  deadline: number;
  /** Infinity while a renewal is on its way. */
  renewAt = 0;
  /** When a reply last reported its lease, and how many milliseconds Redis had left of that. */
  private renewedAt: number;
  private renewedFor: number;
  /** When its holder last requested more time. */
  private extendedAt = -Infinity;
  /** Whether enough replicas have it. `WAIT` counts only what the current connection wrote. */
  replication: 'not written' | 'written' | 'asked' | 'done';
  /** The conversation in which Redis has granted or last renewed it. */
  confirmedIn: Conversation | undefined;
  /** When Redis last said that it is in force. */
  private confirmedAt: number;

  /** @param left - milliseconds for which Redis keeps it, counted from `since` */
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

  /** When its lease ends, or the `holdAtLeast` of a holder that has released it. */
  get endsAt(): number {
    const { deadline, holder, keptUntil } = this;
    return holder === undefined && keptUntil > 0 ? Math.min(deadline, keptUntil) : deadline;
  }

  /** Whether a call has it, or `holdAtLeast` of an earlier one keeps it. */
  isInUse(now: number): boolean {
    return this.holder !== undefined || this.keptUntil > now;
  }

  /**
   * Whether it must be renewed before it serves a call, because a slow start could use up its rest, or a crash would cut the call's
   * `holdAtLeast` short. If Redis has just given it all that the call needs, a slow reply has made it short, and so would the next.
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

  /** The holder releases the lock, or has lost it for a reason. */
  endHolder(lostBy?: string): void {
    const { holder } = this;
    if (holder === undefined) return;
    this.holder = undefined;
    // A call whose work never ran has withdrawn it.
    if (holder.call.holdAtLeast === 0) this.keptUntil = 0;
    if (lostBy !== undefined) holder.call.lost(lostBy);
    if (holder.extendUntil > 0) holder.call.extended(lostBy === undefined ? undefined : new Error(lostBy));
  }

  /** Takes the lock from its holder, and ends the `holdAtLeast` of that call. */
  forceHolder(): void {
    this.endHolder('it was released by force');
    this.keptUntil = 0;
  }

  /** Takes over the holder of a grant that Redis has lost. */
  takeOver({ holder, holderToken, keptUntil }: Grant, now: number): void {
    this.holder = holder;
    this.holderToken = holderToken;
    this.keptUntil = keptUntil;
    this.scheduleRenewal();
    if (holder !== undefined && holder.extendUntil > 0) this.extend(holder.extendUntil, now);
  }

  /** Begins a new conversation with a renewal, which shows whether Redis still has the grant. */
  resend(now: number): void {
    this.renewAt = now;
    if (this.replication !== 'done') this.replication = 'not written';
  }

  /** The holder requests more time. The command is sent at once, even if a renewal is on its way. */
  extend(until: number, now: number): void {
    if (this.holder !== undefined) this.holder.extendUntil = until;
    this.extendedAt = now;
    // It serves no other call: if that died, it would keep others out for as long.
    this.served = this.count;
    this.renewAt = now;
  }

  /**
   * The lease to request while the grant is in use: a `ttl`, or what its holder relies on, because Redis may have lost the lock.
   * Only `extend` moves the deadline further: if the holder dies, others wait until then.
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

  /** Redis says that it is in force: in a reply, so this connection wrote it, or in a message. */
  confirm(deadline: number, now: number, isReply: boolean): void {
    if (isReply && this.replication === 'not written') this.replication = 'written';
    this.deadline = Math.max(this.deadline, deadline);
    this.confirmedAt = now;
    this.scheduleRenewal();
  }

  /** A renewal has succeeded: Redis keeps the grant for `left` milliseconds. */
  renewed(sentAt: number, left: number, now: number, isCurrent: boolean): void {
    const { renewAt } = this;
    if (isCurrent) this.renewAt = now;
    this.renewedAt = now;
    this.renewedFor = left;
    this.confirm(deadlineOf(sentAt, left), now, isCurrent);
    // Another process may have got the lock between this renewal and `extend`. So the extension waits for its own command.
    if (sentAt < this.extendedAt) this.renewAt = renewAt;
    else if (this.holder !== undefined && this.holder.extendUntil <= this.deadline)
      this.endExtension(undefined);
  }

  /** Redis has rejected a renewal, or too few replicas have it. The lease keeps its end. */
  renewalFailed(error: Error, retryAt: number): void {
    this.renewAt = retryAt;
    this.endExtension(error);
  }

  /** Responds to the holder that requested more time. */
  endExtension(failure: Error | undefined): void {
    const { holder } = this;
    if (holder === undefined || holder.extendUntil === 0) return;
    holder.extendUntil = 0;
    holder.call.extended(failure);
  }

  /** A third of the `ttl` after Redis last replied, however long the lease is: Redis may have lost the lock. */
  private scheduleRenewal(): void {
    if (this.renewAt === Infinity) return;
    const ttl = this.holder?.call.ttl ?? this.lease;
    this.renewAt = this.confirmedAt + ttl / 3;
    // Without a holder a renewal doesn't move the deadline, so it would be due again at once.
    if (this.holder !== undefined) this.renewAt = Math.min(this.renewAt, this.deadline - (ttl * 2) / 3);
  }
}

/**
 * Until when a holder can rely on a lease that began at that time. There is room for late timers and clocks of whole
 * milliseconds. Leases of one length end together, and are renewed together: thousands of locks share timers and packets.
 */
export function deadlineOf(beganAt: number, lease: number): number {
  const window = lease / 100;
  return Math.floor((beganAt + lease - 2) / window - 1) * window;
}

/** The lease to request, so that the lock is usable for this long. */
function leaseFor(duration: number): number {
  return Math.ceil((duration + 4) / 0.98);
}

/** The lease that a call needs. `holdAtLeast` counts from when the caller has the lock, so there is room for a slow reply. */
export function leaseOf({ ttl, holdAtLeast }: Caller): number {
  return Math.max(Math.ceil(ttl), holdAtLeast === 0 ? 0 : leaseFor(holdAtLeast) + 500);
}

/** Milliseconds that a holder with `holdAtLeast` has to reconnect, however short its `ttl` is. */
const RECONNECT_TIME = 10_000;

/**
 * For how long the lock is closed when Redis may have forgotten a holder with such a lease. Not for hours, though `holdAtLeast`
 * may last that long, or no server would run the next job.
 */
export function gracePeriodOf(call: Caller): number {
  return Math.min(leaseOf(call), Math.max(Math.ceil(call.ttl), RECONNECT_TIME));
}
