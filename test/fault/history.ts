/** Microseconds of the machine's monotonic clock. */
export type Moment = number;

/**
 * The clock that all processes of a test share, so that a cause never has a later time than its effect. `process.hrtime`
 * reads CLOCK_MONOTONIC, which counts from the start of the machine. `performance.now()` counts from the start of each
 * process, and `Date.now()` can go back.
 */
export function moment(): Moment {
  return Number(process.hrtime.bigint() / 1_000n);
}

/** Converts to the unit of {@link Moment}. */
export function microsecondsOf(milliseconds: number): number {
  return milliseconds * 1_000;
}

/**
 * What a process reports. It reads the clock *before* the state. So a lease that has `remaining` milliseconds left was
 * already in force at the time `at`.
 */
export type LockEvent = CallEvent | LifeEvent;

export type CallEvent = {
  readonly at: Moment;
  /** The calling process, for example `w1`. Each restart begins a new life. */
  readonly process: string;
  readonly life: number;
  /** Calls of one life are numbered in the order in which they began. */
  readonly call: number;
} & CallStep;

export type CallStep =
  | {
      readonly is: 'invoke';
      readonly key: string;
      readonly waitTime: number | 'for ever';
      readonly ttl: number;
      readonly isInCart?: boolean;
    }
  /** The store knows the waiter. */
  | { readonly is: 'arrived' }
  /** The caller aborts. From now on other calls may overtake it. */
  | { readonly is: 'abort' }
  /** `remaining` is 0 if the lease had expired before the caller got it. */
  | { readonly is: 'grant'; readonly token: number | undefined; readonly remaining: Remaining }
  /** The holder reads its lease while it works. */
  | { readonly is: 'hold'; readonly remaining: Remaining }
  | { readonly is: 'extended'; readonly duration: number; readonly remaining: Remaining }
  /** The release begins. `remaining` is 0 if the lease has expired. */
  | { readonly is: 'release'; readonly remaining: Remaining }
  /** The transaction of the lock was committed. */
  | { readonly is: 'committed' }
  | { readonly is: 'released' }
  /** The lease's signal aborted. */
  | { readonly is: 'lost'; readonly reason: string }
  | { readonly is: 'reject'; readonly code: string };

/** Milliseconds. JSON has no infinity, so `for ever` stands for a lease that can't expire. */
export type Remaining = number | 'for ever';

/** What happens to a process as a whole. */
export type LifeEvent = { readonly at: Moment; readonly process: string; readonly life: number } & (
  | { readonly is: 'start' }
  /** The machine was too busy to run the process from `since` to `at`. */
  | { readonly is: 'stall'; readonly since: Moment }
  | { readonly is: 'end' }
);

export function isCallEvent(event: LockEvent): event is CallEvent {
  return 'call' in event;
}

/** A fault that happened. */
export interface FaultRecord {
  readonly kind: string;
  /** The process that it hit. Undefined for the store, which concerns all processes. */
  readonly target?: string;
  readonly from: Moment;
  readonly until: Moment;
}

/** Everything that the events say about one call. */
export interface Call {
  readonly id: string;
  readonly process: string;
  readonly life: number;
  /** Calls of one life are numbered in the order in which they began. */
  readonly number: number;
  readonly key: string;
  /** Whether it is one key of a call with several. It queues only once that call has its earlier keys. */
  readonly isInCart?: boolean;
  readonly invokedAt: Moment;
  /** When its wait time ends, or Infinity. */
  readonly waitEndsAt: Moment;
  /** The longest lease that its process asked for on this key, in microseconds: one grant may serve several calls. */
  readonly longestLease: number;
  readonly arrivedAt?: Moment;
  readonly abortedAt?: Moment;
  readonly rejected?: { readonly at: Moment; readonly code: string };
  readonly grantedAt?: Moment;
  readonly token?: number;
  /** The times at which its holder read its lease. Empty if the lease expired before the grant arrived. */
  readonly claims: readonly Claim[];
  /** When its release began, if the lease was still in force. */
  readonly releasedAt?: Moment;
  /** When its commit and release began, even if the lease had expired. */
  readonly endBegunAt?: Moment;
  readonly isCommitted: boolean;
  readonly lostAt?: Moment;
  /** When an event first showed that its lease had expired. */
  readonly expiredAt?: Moment;
  /** When its process was killed, if that ended the call. */
  readonly killedAt?: Moment;
}

export interface Claim {
  readonly at: Moment;
  /** Infinity if the lease can't expire. */
  readonly until: Moment;
}

/** What happened in a round. */
export interface History {
  readonly calls: readonly Call[];
  readonly faults: readonly FaultRecord[];
  /** When all processes had ended. */
  readonly endedAt: Moment;
}

/** Combines the events of all processes. */
export function historyOf(
  events: readonly LockEvent[],
  faults: readonly FaultRecord[],
  endedAt: Moment,
): History {
  const calls = new Map<string, CallEvent[]>();
  const stalls: FaultRecord[] = [];
  for (const event of events) {
    if (isCallEvent(event)) {
      const id = idOf(event);
      const known = calls.get(id);
      if (known === undefined) calls.set(id, [event]);
      else known.push(event);
    } else if (event.is === 'stall') {
      stalls.push({ kind: 'stall', target: event.process, from: event.since, until: event.at });
    }
  }
  const lives = livesOf(events, faults);
  const leases = longestLeases([...calls.values()].flat());
  return {
    calls: [...calls.values()]
      .map((steps) => callOf(steps, lives, leases))
      .sort((one, other) => one.invokedAt - other.invokedAt),
    faults: [...faults, ...stalls].sort((one, other) => one.from - other.from),
    endedAt,
  };
}

/** From the first moment at which the call held the lock to the last at which no other call may hold it. */
export function holdOf(
  call: Call,
  deadHolder: DeadHolder,
): { readonly from: Moment; readonly to: Moment } | undefined {
  const [first] = call.claims;
  const last = call.claims.at(-1);
  if (first === undefined || last === undefined) return undefined;
  if (call.releasedAt !== undefined) return { from: first.at, to: call.releasedAt };
  // A holder stops relying on the lock when its signal aborts, even if its lease would last longer.
  if (call.lostAt !== undefined) return { from: first.at, to: Math.min(last.until, call.lostAt) };
  const isNoticed = call.killedAt !== undefined && deadHolder === 'is noticed';
  return {
    from: first.at,
    to: isNoticed ? Math.min(last.until, Math.max(last.at, call.killedAt)) : last.until,
  };
}

/**
 * The earliest time at which the holder's current lease can have begun. Faults before that time can't have ended it. The
 * holder may have read its answer much later.
 */
export function inForceSince({ claims, invokedAt, longestLease }: Call, at: Moment): Moment {
  const until = Math.max(...claims.filter((claim) => claim.at <= at).map((claim) => claim.until));
  return until === Infinity ? invokedAt : Math.max(invokedAt, until - longestLease);
}

/** Whether the store keeps the lock of a killed process until its lease expires, or notices the death at once. */
export type DeadHolder = 'keeps its lease' | 'is noticed';

/** When the call stopped waiting. */
export function settledAt(call: Call): Moment | undefined {
  return call.grantedAt ?? call.rejected?.at ?? call.killedAt;
}

function idOf({ process, life, call }: CallEvent): string {
  return `${process}.${life}#${call}`;
}

/** When each life was killed: the first `kill` of its process after its start. */
function livesOf(
  events: readonly LockEvent[],
  faults: readonly FaultRecord[],
): (process: string, life: number) => Moment | undefined {
  const killed = new Map<string, Moment>();
  const starts = events.filter((event): event is LifeEvent => !isCallEvent(event) && event.is === 'start');
  for (const { process, life, at } of starts) {
    const next = starts.find((other) => other.process === process && other.life === life + 1);
    const kill = faults.find(
      ({ kind, target, from }) =>
        kind === 'kill' && target === process && from > at && (next === undefined || from < next.at),
    );
    if (kill !== undefined) killed.set(`${process}.${life}`, kill.from);
  }
  return (process, life) => killed.get(`${process}.${life}`);
}

/** The longest lease of each process and key, in microseconds. */
function longestLeases(steps: readonly CallEvent[]): (invoke: CallEvent) => number {
  const keys = new Map<string, string>();
  const longest = new Map<string, number>();
  const nameOf = (step: CallEvent): string => `${step.process}.${step.life} ${keys.get(idOf(step))}`;
  for (const step of steps) {
    if (step.is === 'invoke') keys.set(idOf(step), step.key);
    const lease = step.is === 'invoke' ? step.ttl : step.is === 'extended' ? step.duration : 0;
    longest.set(nameOf(step), Math.max(longest.get(nameOf(step)) ?? 0, microsecondsOf(lease)));
  }
  return (invoke) => longest.get(nameOf(invoke)) ?? 0;
}

function callOf(
  steps: readonly CallEvent[],
  killedAt: (process: string, life: number) => Moment | undefined,
  longestLease: (invoke: CallEvent) => number,
): Call {
  const [invoke] = steps;
  if (invoke?.is !== 'invoke') throw new Error(`A call began with ${invoke?.is ?? 'nothing'}.`);
  const find = <Is extends CallEvent['is']>(is: Is): Extract<CallEvent, { is: Is }> | undefined =>
    steps.find((step): step is Extract<CallEvent, { is: Is }> => step.is === is);
  const answers = steps.filter(({ is }) => is === 'grant' || is === 'reject');
  if (answers.length > 1) throw new Error(`${idOf(invoke)} was answered ${answers.length} times.`);
  const grant = find('grant');
  const reject = find('reject');
  const release = find('release');
  const isOver = reject !== undefined || find('released') !== undefined || release !== undefined;
  return {
    id: idOf(invoke),
    process: invoke.process,
    life: invoke.life,
    number: invoke.call,
    key: invoke.key,
    isInCart: invoke.isInCart,
    invokedAt: invoke.at,
    waitEndsAt: spanEnd(invoke.at, invoke.waitTime),
    longestLease: longestLease(invoke),
    arrivedAt: find('arrived')?.at,
    abortedAt: find('abort')?.at,
    rejected: reject && { at: reject.at, code: reject.code },
    grantedAt: grant?.at,
    token: grant?.token,
    claims: steps.flatMap((step) => {
      if (!('remaining' in step) || step.remaining === 0) return [];
      return [{ at: step.at, until: spanEnd(step.at, step.remaining) }];
    }),
    releasedAt: release !== undefined && release.remaining !== 0 ? release.at : undefined,
    endBegunAt: release?.at,
    isCommitted: find('committed') !== undefined,
    lostAt: find('lost')?.at,
    expiredAt: steps.find((step) => step.is === 'lost' || ('remaining' in step && step.remaining === 0))?.at,
    killedAt: isOver ? undefined : killedAt(invoke.process, invoke.life),
  };
}

function spanEnd(from: Moment, duration: Remaining): Moment {
  return duration === 'for ever' ? Infinity : from + microsecondsOf(duration);
}
