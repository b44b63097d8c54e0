/**
 * Calls of a method with `batch` share runs. This file decides which call joins which run, and has no clock and no I/O.
 *
 *     call ─► the queue of its kind ─┬─► the store grants the lock ─► one run for the oldest calls, up to `batch` items
 *                                    ├─► the store rejects the request, or the call's `waitTime` is over
 *                                    └─► the call's signal aborts
 *
 * - Calls are of one **kind** if their object, method, keys and other arguments are the same. So they also have the same `waitTime`.
 * - A queue has one **request** at the store. The request belongs to no single call, so it keeps its position when a signal cancels one of
 *   the calls.
 * - Calls that are left after a grant or a rejection make the next request, which waits behind the requests of other processes.
 *
 * Read `BatchQueue` first, and then `kindOf`. `batches.ts` sends the requests and starts the runs.
 */
import { hexOfObjectId } from '../../../contracts/keys/mongo-object-id.js';

/**
 * A call of a method with `batch` that waits to be served by a shared run: its items, and since when it waits. Times are milliseconds of
 * one clock.
 */
export interface BatchCandidate {
  readonly items: readonly unknown[];
  readonly since: number;
}

/** The one lock request that a queue sends to the store for all its calls. */
export interface StoreRequest {
  readonly at: number;
  readonly waitTime: number;
  /**
   * Whether this request may still be waiting when the `waitTime` of a call that was queued earlier is over. A timer must then reject that
   * call, because the store's response would come too late.
   */
  readonly outlastsCalls: boolean;
}

/** The shortest `waitTime` of a request during an outage. A shorter request could time out before a store that has recovered responds. */
const MIN_RETRY_MS = 250;

/**
 * The waiting calls of a method with `batch` that may share a run, because they have the same object, keys and other arguments. The oldest
 * call comes first.
 */
export class BatchQueue<Call extends BatchCandidate> {
  private readonly calls = new Set<Call>();
  private lastResponse: 'none' | 'answered' | 'unavailable' = 'none';

  constructor(
    private readonly maxItems: number,
    private readonly waitTime: number,
  ) {}

  get length(): number {
    return this.calls.size;
  }

  /** When the `waitTime` of the oldest call is over. */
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
   * Decides how long the next lock request for the queued calls waits. Normally that is a whole `waitTime`, because a series of short
   * requests would never reach the head of the store's queue.
   *
   * During an outage, the request waits only until the oldest call's time is over. That call needs the store's response by then, to know
   * whether it fails as busy or as unavailable.
   */
  request(now: number): StoreRequest {
    const { lastResponse, waitTime } = this;
    if (lastResponse === 'unavailable') {
      const left = Math.min(waitTime, Math.max(MIN_RETRY_MS, Math.ceil(this.deadline - now)));
      return { at: now, waitTime: left, outlastsCalls: false };
    }
    const outlastsCalls = lastResponse === 'answered' && waitTime > 0 && waitTime !== Infinity;
    return { at: now, waitTime, outlastsCalls };
  }

  /** Called when the store has granted the lock. Removes and returns the calls that share the run. */
  granted(): readonly Call[] {
    this.lastResponse = 'answered';
    return this.take(joinsRun(this.maxItems));
  }

  /**
   * Called when the store has rejected the lock request for the queued calls. Removes and returns the calls that fail with it. A call that
   * could wait longer than the request did stays queued for the next request.
   */
  refused(request: StoreRequest, now: number, isUnavailable: boolean): readonly Call[] {
    const { waitTime } = this;
    this.lastResponse = isUnavailable ? 'unavailable' : 'answered';
    const latest = request.waitTime === waitTime ? request.at : request.at + request.waitTime - waitTime;
    // A call with `waitTime: 0` that arrived after the request was sent doesn't fail. It gets a new request, because the lock may have
    // become free before the call arrived.
    return this.take(({ since }) => since <= latest || (waitTime > 0 && since + waitTime <= now));
  }

  /** Removes and returns the calls that were queued before the request, and whose `waitTime` is over. */
  expired(request: StoreRequest, now: number): readonly Call[] {
    return this.take(({ since }) => since <= request.at && since + this.waitTime <= now);
  }

  /** Whether the queue still has calls that arrived before the given lock request was sent. */
  hasCallsBefore(request: StoreRequest): boolean {
    const [oldest] = this.calls;
    return oldest !== undefined && oldest.since <= request.at;
  }

  /** Removes and returns calls from the front of the queue, up to the first call that fails the test. */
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

/** Splits calls into batches of up to `maxItems` items, in their order, by the same rule as {@link BatchQueue}. */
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
 * Returns a function that is given the queued calls in order, and tells whether each still fits into a batch of `maxItems` items. The first
 * call always fits, because a call's list is never split. A call with an empty list is treated like any other, so the method runs for it
 * even if no other call waits.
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
 * Returns a text that is equal for calls that may share a run: the same method, object, keys and other arguments.
 *
 * Primitive arguments are compared as by `Object.is`. Objects, even dates, are compared by identity, because a method may compare them with
 * `===`, change them, or read them after a caller has changed its own. ObjectIds are compared by value, because each HTTP request creates
 * its own instance.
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

/** The text of an argument that is compared by value. Undefined for an argument that is compared by identity. */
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
      // A symbol from `Symbol.for()` can't be a key of a WeakMap, so it is compared by its name.
      const name = Symbol.keyFor(value);
      return name === undefined ? undefined : `@${JSON.stringify(name)}`;
    }
    default: {
      if (value === null) return 'null';
      // If the calls of a run have equal ObjectIds, the method gets the object of the first call.
      const hex = hexOfObjectId(value);
      // Two ObjectIds count as the same argument only if their classes match too. A MongoDB driver rejects an ObjectId from another version
      // of bson, so one can't stand in for the other.
      return hex && `#${identityOf((value as object).constructor ?? Object)}:${hex}`;
    }
  }
}

const identities = new WeakMap<object, number>();
let lastIdentity = 0;

function identityOf(object: object): number {
  return identities.getOrInsertComputed(object, () => (lastIdentity += 1));
}
