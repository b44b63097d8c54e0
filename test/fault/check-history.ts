/**
 * Finds the broken promises in the history of a round:
 *
 *     exclusion   two calls held the lock at the same time
 *     tokens      a token was not higher than those of all earlier holders
 *     order       a waiter was overtaken
 *     progress    a wait did not end, or a lock stayed free while a call waited
 *     renewal     a holder lost its lock without a fault
 *     errors      a call failed with the wrong error
 *
 * Some faults excuse some of them: a strategy's `Promises` say which.
 */
import {
  type Call,
  type DeadHolder,
  type FaultRecord,
  type History,
  holdOf,
  inForceSince,
  microsecondsOf,
  type Moment,
  settledAt,
} from './history';

/** What a strategy promises in a round. */
export interface Promises {
  readonly order: 'strict' | 'process' | 'none';
  /** Whether a cart's later keys may pass calls that wait in its process, as with `typeormLock()`, where they wait only in the database. */
  readonly cartsOvertake?: boolean;
  readonly fencing: boolean;
  readonly deadHolder: DeadHolder;
  /**
   * Milliseconds that a lock may stay free while a call waits. It is far below the wait times of a round, so that it finds
   * a waiter that only its timeout saves.
   */
  readonly maxIdleTime: number;
  /** Milliseconds after a fault in which calls may still fail as unavailable, and leases may be lost. */
  readonly aftermath: number;
  /** Milliseconds after which a non-waiting call fails if the store doesn't answer. */
  readonly answer: number;
  readonly excuses: Excuses;
}

/** Faults that excuse a broken promise. All other faults excuse nothing. */
export interface Excuses {
  /** Two holders: such a fault may have ended the lease of one before it noticed. */
  readonly exclusion: readonly string[];
  /** A waiter that was hit while it waited may be overtaken. */
  readonly orderWhileWaiting: readonly string[];
  /**
   * Milliseconds: nothing excuses a waiter that is overtaken by a call of its own process that came this much later. So a
   * waiter that fell out of the queue is found, although other calls keep the lock busy.
   */
  readonly longest: number;
  /** A waiter that was hit while it arrived may have arrived late. */
  readonly orderWhileArriving: readonly string[];
}

export type Promised =
  | 'exclusion'
  | 'tokens'
  | 'order'
  | 'progress'
  | 'renewal'
  | 'errors'
  | 'residue'
  | 'data';

/** A promise that a history breaks. */
export interface Violation {
  readonly broken: Promised;
  readonly says: string;
  /** The calls involved: the report shows their part of the history. */
  readonly calls: readonly Call[];
  readonly from: Moment;
  readonly to: Moment;
}

/** All broken promises in a history. */
export function checkHistory(history: History, promises: Promises): readonly Violation[] {
  return [...byKey(history.calls).values()].flatMap((calls) => {
    const ofKey: History = { ...history, calls };
    return [checkExclusion, checkTokens, checkOrder, checkProgress, checkRenewal, checkErrors].flatMap(
      (check) => check(ofKey, promises),
    );
  });
}

function byKey(calls: readonly Call[]): Map<string, Call[]> {
  const keys = new Map<string, Call[]>();
  for (const call of calls) {
    const known = keys.get(call.key);
    if (known === undefined) keys.set(call.key, [call]);
    else known.push(call);
  }
  return keys;
}

interface Hold {
  readonly call: Call;
  readonly from: Moment;
  readonly to: Moment;
}

/**
 * A lock has one holder until its release begins or its lease expires. Holders report a grant after the store made it, and
 * a release before the store gets it. So an overlap in the history was one in the store, however slow the machine was.
 */
export function checkExclusion({ calls, faults }: History, promises: Promises): Violation[] {
  const { deadHolder, excuses } = promises;
  const violations: Violation[] = [];
  let inside: Hold[] = [];
  for (const hold of holdsOf(calls, deadHolder)) {
    inside = inside.filter(({ to }) => to > hold.from);
    for (const earlier of inside) {
      const isExcused = [earlier.call, hold.call].some((call) =>
        excused(faults, excuses.exclusion, call.process, inForceSince(call, hold.from), hold.from),
      );
      if (isExcused) continue;
      violations.push({
        broken: 'exclusion',
        says: `${hold.call.id} holds "${hold.call.key}" while it is still ${earlier.call.id}'s`,
        calls: [earlier.call, hold.call],
        from: earlier.call.invokedAt,
        to: Math.min(earlier.to, hold.to),
      });
    }
    inside.push(hold);
  }
  return violations;
}

function holdsOf(calls: readonly Call[], deadHolder: Promises['deadHolder']): Hold[] {
  return calls
    .flatMap((call) => {
      const hold = holdOf(call, deadHolder);
      return hold === undefined ? [] : [{ call, ...hold }];
    })
    .sort((one, other) => one.from - other.from);
}

/**
 * Each token is higher than those of all earlier holders. Only {@link isReserved} excuses a lower one. Where a fault excuses two
 * holders at the same time, their tokens must only differ. A grant from before such a fault has a token from before it.
 * So the database can reject it, even if its process reads it later.
 */
export function checkTokens({ calls, faults }: History, promises: Promises): Violation[] {
  const granted = calls.filter(({ grantedAt }) => grantedAt !== undefined);
  if (!promises.fencing) {
    return granted
      .filter(({ token }) => token !== undefined)
      .map((call) => violation(call, call, 'has a token, although the strategy has none'));
  }
  const bad = granted.filter(({ token }) => !Number.isSafeInteger(token));
  return [
    ...bad.map((call) => violation(call, call, `has no token but ${String(call.token)}`)),
    ...repeatedTokens(granted),
    ...fallingTokens(granted, faults, promises),
  ];
}

function repeatedTokens(granted: readonly Call[]): Violation[] {
  const seen = new Map<number, Call>();
  return granted.flatMap((call) => {
    if (call.token === undefined) return [];
    const first = seen.get(call.token);
    seen.set(call.token, call);
    return first === undefined ? [] : [violation(first, call, `has the token ${call.token} again`)];
  });
}

function fallingTokens(
  granted: readonly Call[],
  faults: readonly FaultRecord[],
  { deadHolder, excuses }: Promises,
): Violation[] {
  const holds = granted.flatMap((call) => {
    const hold = holdOf(call, deadHolder);
    const { token, invokedAt, process } = call;
    if (hold === undefined || token === undefined) return [];
    const [hit] = hitting(faults, excuses.exclusion, process, invokedAt, hold.from);
    // After a pause, a process may renew a grant before it serves the call. Then the lease doesn't show the grant's age.
    const [pause] = hitting(faults, ['stop', 'stall'], process, invokedAt, hold.from);
    const grantedAt = Math.min(inForceSince(call, hold.from), pause?.from ?? Infinity);
    const since = hit === undefined ? hold.from : Math.min(hold.from, Math.max(hit.from, grantedAt));
    return [{ call, token, since, to: hold.to }];
  });
  const begun = [...holds].sort((one, other) => one.since - other.since);
  const ended = [...holds].sort((one, other) => one.to - other.to);
  const violations: Violation[] = [];
  let highest: { call: Call; token: number; to: Moment } | undefined;
  let next = 0;
  for (const hold of begun) {
    for (let over = ended[next]; over !== undefined && over.to < hold.since; over = ended[next]) {
      if (highest === undefined || over.token > highest.token) highest = over;
      next += 1;
    }
    if (highest === undefined || hold.token > highest.token) continue;
    const higher = ended.slice(0, next).filter(({ token }) => token >= hold.token);
    if (excuses.exclusion.includes('failover') && isReserved(hold, higher, holds, faults)) continue;
    violations.push(
      violation(
        highest.call,
        hold.call,
        `has the token ${hold.token} after ${highest.call.id} had ${highest.token}`,
      ),
    );
  }
  return violations;
}

interface TokenHold {
  readonly call: Call;
  readonly token: number;
  /** The earliest time at which the store can have given the token. */
  readonly since: Moment;
  readonly to: Moment;
}

/**
 * One grant reserves consecutive tokens for the waiting calls of a process. While Sentinel has two masters, the other master can give
 * another process a higher token before all those calls have had their turn.
 */
function isReserved(
  hold: TokenHold,
  higher: readonly TokenHold[],
  holds: readonly TokenHold[],
  faults: readonly FaultRecord[],
): boolean {
  const { process, life, invokedAt } = hold.call;
  const before = (later: TokenHold): TokenHold | undefined =>
    holds.find(
      ({ call, token, to }) =>
        call.process === process &&
        call.life === life &&
        token === later.token - 1 &&
        to <= later.to &&
        invokedAt <= (call.grantedAt ?? 0),
    );
  let first = hold;
  for (let earlier = before(first); earlier !== undefined; earlier = before(first)) first = earlier;
  return higher.every(
    ({ call, since, to }) =>
      call.process !== process && to >= first.since && excused(faults, ['failover'], call.process, since, to),
  );
}

function violation(earlier: Call, later: Call, what: string): Violation {
  return {
    broken: 'tokens',
    says: `${later.id} on "${later.key}" ${what}`,
    calls: earlier === later ? [later] : [earlier, later],
    from: earlier.grantedAt ?? earlier.invokedAt,
    to: later.grantedAt ?? later.invokedAt,
  };
}

/** Microseconds after which a waiter counts as arrived if the store was not seen to know it. */
const ARRIVAL = 1_000_000;

/**
 * A waiter that surely came first is not overtaken. Calls of one process come in the order in which they began. A call of
 * another process came later if it began after the store was seen to know the first one. In all other cases the order of
 * arrival is unknown, and not checked.
 */
export function checkOrder({ calls, faults }: History, promises: Promises): Violation[] {
  const { order, excuses } = promises;
  if (order === 'none') return [];
  const grants = calls
    .flatMap((call) => (call.grantedAt === undefined ? [] : [{ call, at: call.grantedAt }]))
    .sort((one, other) => one.at - other.at);
  const violations: Violation[] = [];
  let waiting: Call[] = [];
  let next = 0;
  for (const { call, at } of grants) {
    for (let begun = calls[next]; begun !== undefined && begun.invokedAt < at; begun = calls[next]) {
      waiting.push(begun);
      next += 1;
    }
    waiting = waiting.filter((other) => waitsUntil(other) > at);
    if (promises.cartsOvertake === true && call.isInCart === true) continue;
    for (const overtaken of waiting) {
      if (overtaken === call || !cameBefore(overtaken, call, order)) continue;
      const { process, invokedAt } = overtaken;
      const arrivedAt = overtaken.arrivedAt ?? invokedAt + ARRIVAL;
      const isExcused =
        excused(faults, excuses.orderWhileWaiting, process, invokedAt, at) ||
        excused(faults, excuses.orderWhileArriving, process, invokedAt, arrivedAt);
      if (isExcused && !isForgotten(overtaken, call, excuses.longest)) continue;
      violations.push({
        broken: 'order',
        says: `${call.id} got "${call.key}" although ${overtaken.id} came first and was waiting`,
        calls: [overtaken, call],
        from: invokedAt,
        to: at,
      });
    }
  }
  return violations;
}

function cameBefore(first: Call, second: Call, order: 'strict' | 'process'): boolean {
  if (first.isInCart === true) return false;
  if (first.process === second.process && first.life === second.life) return first.number < second.number;
  return order === 'strict' && first.arrivedAt !== undefined && first.arrivedAt < second.invokedAt;
}

function isForgotten(overtaken: Call, call: Call, longest: number): boolean {
  const isOfOneLife = overtaken.process === call.process && overtaken.life === call.life;
  return isOfOneLife && call.invokedAt - overtaken.invokedAt > microsecondsOf(longest);
}

/** How long a call surely waits: its wait may end a little before its process reports that. */
function waitsUntil(call: Call): Moment {
  return Math.min(
    call.grantedAt ?? Infinity,
    call.rejected?.at ?? Infinity,
    call.waitEndsAt,
    call.abortedAt ?? Infinity,
    call.killedAt ?? Infinity,
  );
}

/** Milliseconds by which a wait may end late, because the machine is busy. */
const LATEST = 5_000;

interface Span {
  readonly from: Moment;
  readonly to: Moment;
}

/**
 * Every wait ends in time, and no lock stays free while a call waits. Time in which the process or the store was paused does
 * not count. The time before, between and after such faults is added up.
 */
export function checkProgress(history: History, promises: Promises): Violation[] {
  const suspicious = history.calls.filter((call) => {
    const until = settledAt(call);
    return (
      until === undefined || until - call.invokedAt > microsecondsOf(Math.min(LATEST, promises.maxIdleTime))
    );
  });
  if (suspicious.length === 0) return [];
  const held = history.calls.flatMap((call) => {
    const hold = holdOf(call, promises.deadHolder);
    return hold === undefined ? [] : [hold];
  });
  return suspicious.flatMap((call) => {
    const standstill = history.faults
      .filter(({ target }) => target === undefined || target === call.process)
      .map(({ from, until }) => ({ from, to: until }));
    return overdue(call, standstill, history) ?? idle(call, held, standstill, history, promises);
  });
}

function overdue(call: Call, standstill: readonly Span[], { endedAt }: History): Violation[] | undefined {
  const until = settledAt(call) ?? endedAt;
  const due = Math.min(call.waitEndsAt, call.abortedAt ?? Infinity);
  const isOpen = settledAt(call) === undefined;
  const late = uncovered({ from: due, to: until }, standstill);
  if (!isOpen && late <= microsecondsOf(LATEST)) return undefined;
  const says = isOpen
    ? `${call.id} waits for "${call.key}" without end`
    : `${call.id} heard of the end of its wait for "${call.key}" ${Math.round(late / 1_000)} ms late`;
  return [{ broken: 'progress', says, calls: [call], from: call.invokedAt, to: until }];
}

function idle(
  call: Call,
  held: readonly Span[],
  standstill: readonly Span[],
  { endedAt }: History,
  { maxIdleTime }: Promises,
): Violation[] {
  const until = settledAt(call) ?? endedAt;
  const free = gaps({ from: call.invokedAt, to: until }, held).map((gap) => uncovered(gap, standstill));
  const gap = Math.max(0, ...free);
  if (gap <= microsecondsOf(maxIdleTime)) return [];
  return [
    {
      broken: 'progress',
      says: `"${call.key}" stayed free for ${Math.round(gap / 1_000)} ms while ${call.id} was waiting`,
      calls: [call],
      from: call.invokedAt,
      to: until,
    },
  ];
}

/** How much of a span none of the others covers. */
function uncovered(span: Span, others: readonly Span[]): number {
  return gaps(span, others).reduce((total, { from, to }) => total + to - from, 0);
}

/** The parts of a span that none of the others covers. */
function gaps(span: Span, others: readonly Span[]): Span[] {
  const covering = others
    .filter(({ from, to }) => to > span.from && from < span.to)
    .sort((one, other) => one.from - other.from);
  const found: Span[] = [];
  let end = span.from;
  for (const { from, to } of covering) {
    if (from > end) found.push({ from: end, to: from });
    end = Math.max(end, to);
  }
  if (span.to > end) found.push({ from: end, to: span.to });
  return found;
}

/** Milliseconds by which two claims of one lease differ: the clock is read before the lease. */
const SAME = 20;

/** Without a fault no holder loses its lock, whether it notices or not. */
export function checkRenewal({ calls, faults }: History, { aftermath }: Promises): Violation[] {
  const kinds = disturbing(faults);
  return calls.flatMap((call) => {
    const { expiredAt, grantedAt, process } = call;
    if (expiredAt === undefined || grantedAt === undefined) return [];
    if (excused(faults, kinds, process, spentSince(call, expiredAt) - microsecondsOf(aftermath), expiredAt))
      return [];
    const says = `${call.id} lost "${call.key}" though nothing had happened`;
    return [{ broken: 'renewal', says, calls: [call], from: call.invokedAt, to: expiredAt }];
  });
}

/**
 * When the expired lease began: at its last renewal. If it was never renewed, at the call, because the time that the command
 * and its answer take shortens the lease.
 */
function spentSince({ claims, invokedAt, longestLease }: Call, expiredAt: Moment): Moment {
  const ends = claims.map(({ until }) => until);
  const isRenewed = Math.max(...ends) - Math.min(...ends) > microsecondsOf(SAME);
  return isRenewed ? Math.max(invokedAt, expiredAt - longestLease) : invokedAt;
}

/** Milliseconds by which a timer may be early: it counts whole ones. */
const EARLY = 5;

/** Milliseconds: in a shorter wait even a healthy store may not answer in time. */
const SHORT = 1_000;

/** Milliseconds after which a call stops waiting for an answer that a fault delays. */
const LONGEST_ANSWER = 1_000;

/**
 * Every error is true. Busy needs the whole wait time. Unavailable needs a fault, or a short wait without an answer.
 * Shut down needs a shutdown of the process, and aborted an abort by the caller. Any other error is a bug.
 */
export function checkErrors({ calls, faults }: History, { aftermath, answer }: Promises): Violation[] {
  const kinds = disturbing(faults);
  const isTrue = ({ rejected, process, invokedAt, waitEndsAt, abortedAt }: Call): boolean => {
    switch (rejected?.code) {
      case undefined:
        return true;
      case 'LOCK_BUSY':
        return rejected.at >= waitEndsAt - microsecondsOf(EARLY);
      case 'LOCK_UNAVAILABLE': {
        const since =
          Math.max(invokedAt, rejected.at - microsecondsOf(LONGEST_ANSWER)) - microsecondsOf(aftermath);
        const wait = waitEndsAt - invokedAt;
        const limit = wait === 0 ? microsecondsOf(answer) : wait;
        return (
          excused(faults, kinds, process, since, rejected.at) ||
          (wait < microsecondsOf(SHORT) && rejected.at >= invokedAt + limit - microsecondsOf(EARLY))
        );
      }
      case 'LOCK_SHUTDOWN':
        return excused(faults, ['leave'], process, invokedAt, rejected.at);
      case 'ABORTED':
        return abortedAt !== undefined;
      default:
        return false;
    }
  };
  return calls.flatMap((call) => {
    if (call.rejected === undefined || isTrue(call)) return [];
    const { at, code } = call.rejected;
    const says = `${call.id} failed for "${call.key}" with ${code} without a reason`;
    return [{ broken: 'errors', says, calls: [call], from: call.invokedAt, to: at }];
  });
}

/** Whether a fault of these kinds hit the process, or the store, in that time. */
export function excused(
  faults: readonly FaultRecord[],
  kinds: readonly string[],
  process: string,
  from: Moment,
  to: Moment,
): boolean {
  return hitting(faults, kinds, process, from, to).length > 0;
}

/** The faults of these kinds that hit the process, or the store, in that time; the first is the earliest. */
export function hitting(
  faults: readonly FaultRecord[],
  kinds: readonly string[],
  process: string,
  from: Moment,
  to: Moment,
): readonly FaultRecord[] {
  return faults.filter(
    ({ kind, target, from: begins, until }) =>
      kinds.includes(kind) && (target === undefined || target === process) && begins <= to && until >= from,
  );
}

/** All kinds of faults that happened, except those that cost no lock and no answer. */
export function disturbing(faults: readonly FaultRecord[]): readonly string[] {
  return [...new Set(faults.map(({ kind }) => kind))].filter((kind) => !HARMLESS.includes(kind));
}

const HARMLESS: readonly string[] = ['script-flush', 'move-slot'];
