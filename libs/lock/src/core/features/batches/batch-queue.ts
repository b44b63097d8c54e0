/**
 * Calls of a method with `batch` share runs. This file decides which call joins which run, and has no clock and no I/O.
 *
 *     call ─► the queue of its kind ─┬─► the store grants the lock ─► one run for the oldest calls, up to `batch` items
 *                                    ├─► the store refuses, or its `waitTime` is over
 *                                    └─► its signal aborts
 *
 * - Calls are of one **kind** if their object, method, keys and other arguments are the same. So their `waitTime` is, too.
 * - A queue has one **request** at the store. It belongs to no call, so it keeps its position when a signal ends one of them.
 * - Calls that are left after a grant or a refusal make the next request. It waits behind those of other processes.
 *
 * Read `BatchQueue` first, and then `kindOf`. `batches.ts` asks the store and starts the runs.
 */
import { hexOfObjectId } from '../../../contracts/keys/mongo-object-id.js';

/** A call that waits to join a run: its items, and since when it waits. Times are milliseconds of one clock. */
export interface BatchCandidate {
  readonly items: readonly unknown[];
  readonly since: number;
}

/** What a queue asks of the store. */
export interface StoreRequest {
  readonly at: number;
  readonly waitTime: number;
  /** Whether it outlasts calls that waited before it. The store can't end those, so a timer must. */
  readonly outlastsCalls: boolean;
}

/** After an outage, a shorter request could end before the answer of a store that is back. */
const MIN_RETRY_MS = 250;

/** The waiting calls of one kind, the oldest first. */
export class BatchQueue<Call extends BatchCandidate> {
  private readonly calls = new Set<Call>();
  private lastAnswer: 'none' | 'answered' | 'unavailable' = 'none';

  constructor(
    private readonly maxItems: number,
    private readonly waitTime: number,
  ) {}

  get length(): number {
    return this.calls.size;
  }

  /** When the time of the oldest call is over. */
  get deadline(): number {
    const [oldest] = this.calls;
    return (oldest?.since ?? Infinity) + this.waitTime;
  }

  add(call: Call): void {
    this.calls.add(call);
  }

  delete(call: Call): void {
    this.calls.delete(call);
  }

  /**
   * The next request lasts for a whole `waitTime`, because a row of short ones would never reach the head of the store's queue. In
   * an outage it ends with the oldest call, because only the store's answer tells "busy" from "unavailable".
   */
  request(now: number): StoreRequest {
    const { lastAnswer, waitTime } = this;
    if (lastAnswer === 'unavailable') {
      const left = Math.min(waitTime, Math.max(MIN_RETRY_MS, Math.ceil(this.deadline - now)));
      return { at: now, waitTime: left, outlastsCalls: false };
    }
    const outlastsCalls = lastAnswer === 'answered' && waitTime > 0 && waitTime !== Infinity;
    return { at: now, waitTime, outlastsCalls };
  }

  /** The store has granted the lock. Takes out the calls of its run. */
  granted(): readonly Call[] {
    this.lastAnswer = 'answered';
    return this.take(joinsRun(this.maxItems));
  }

  /** Takes out the calls that a refusal is the answer for: those that would not have waited longer than its request. */
  refused(request: StoreRequest, now: number, isUnavailable: boolean): readonly Call[] {
    const { waitTime } = this;
    this.lastAnswer = isUnavailable ? 'unavailable' : 'answered';
    const latest = request.waitTime === waitTime ? request.at : request.at + request.waitTime - waitTime;
    // A non-waiting call that came meanwhile gets a try of its own: the answer may be older than the call.
    return this.take(({ since }) => since <= latest || (waitTime > 0 && since + waitTime <= now));
  }

  /** Takes out the calls whose time is over, and that the request outlasts. */
  expired(request: StoreRequest, now: number): readonly Call[] {
    return this.take(({ since }) => since <= request.at && since + this.waitTime <= now);
  }

  /** Whether calls from before a request still wait. */
  hasCallsBefore(request: StoreRequest): boolean {
    const [oldest] = this.calls;
    return oldest !== undefined && oldest.since <= request.at;
  }

  /** Takes out the oldest calls, for as long as they pass the test. */
  take(passes: (call: Call) => boolean): readonly Call[] {
    const taken: Call[] = [];
    for (const call of this.calls) {
      if (!passes(call)) break;
      this.calls.delete(call);
      taken.push(call);
    }
    return taken;
  }
}

/** Divides calls into runs, as a queue would. */
export function runsOf<Call extends BatchCandidate>(
  calls: readonly Call[],
  maxItems: number,
): (readonly Call[])[] {
  const queue = new BatchQueue<Call>(maxItems, 0);
  for (const call of calls) queue.add(call);
  const runs: (readonly Call[])[] = [];
  while (queue.length > 0) runs.push(queue.granted());
  return runs;
}

/**
 * The test for the calls of one run. The first always passes, because a list is never split.
 *
 * An empty list counts as a call too, so it takes the lock and runs the method even if no other call waits.
 */
function joinsRun(maxItems: number): (call: BatchCandidate) => boolean {
  let [calls, count] = [0, 0];
  return ({ items }) => {
    calls += 1;
    count += items.length;
    return calls === 1 || count <= maxItems;
  };
}

/**
 * What calls must have in common to share a run.
 *
 * Values are the same as for `Object.is`. Objects count by identity, also dates: a method may compare them with `===`, write into
 * them, or read them after a caller has changed its own. An ObjectId is a value, because each request makes its own.
 */
export function kindOf(
  method: object,
  self: object,
  keys: readonly string[],
  args: readonly unknown[],
): string {
  let kind = `${identityOf(method)},${identityOf(self)}${JSON.stringify(keys)}`;
  for (const arg of args) kind += `,${textOf(arg) ?? `@${identityOf(arg as object)}`}`;
  return kind;
}

/** Undefined for what has an identity. */
function textOf(value: unknown): string | undefined {
  switch (typeof value) {
    case 'string':
      return JSON.stringify(value);
    case 'number':
      return Object.is(value, -0) ? '-0' : String(value);
    case 'bigint':
      return `${value}n`;
    case 'boolean':
    case 'undefined':
      return String(value);
    case 'symbol': {
      // A WeakMap refuses registered symbols.
      const name = Symbol.keyFor(value);
      return name === undefined ? undefined : `@${JSON.stringify(name)}`;
    }
    default: {
      if (value === null) return 'null';
      // If the calls of a run have equal ObjectIds, the method gets the object of the first call.
      const hex = hexOfObjectId(value);
      // With its class, because a driver refuses the ObjectId of another version of bson.
      return hex && `#${identityOf((value as object).constructor ?? Object)}:${hex}`;
    }
  }
}

const identities = new WeakMap<object, number>();
let lastIdentity = 0;

function identityOf(object: object): number {
  return identities.getOrInsertComputed(object, () => (lastIdentity += 1));
}
