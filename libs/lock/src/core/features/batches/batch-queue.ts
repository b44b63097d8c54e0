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
   * Whether some queued calls may reach the end of their `waitTime` before this lock request does, because they arrived before it was sent.
   * A timer must then reject those calls.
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
   * Decides how long the next lock request waits. One request is sent for all calls in this queue.
   *
   * Normally the request waits for a whole `waitTime`. Shorter requests would keep losing their place among the lock's waiters.
   *
   * During an outage of the store, the request waits only for about the time that the oldest call has left. The store's response then
   * decides whether that call gets a `LockBusyError` or a `LockUnavailableError`.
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
   * Called when the store has rejected the one lock request that was sent for all queued calls. Removes and returns the calls that must
   * fail now. Calls that have `waitTime` left stay queued for the next request.
   */
  refused(request: StoreRequest, now: number, isUnavailable: boolean): readonly Call[] {
    const { waitTime } = this;
    this.lastResponse = isUnavailable ? 'unavailable' : 'answered';
    const latest = request.waitTime === waitTime ? request.at : request.at + request.waitTime - waitTime;
    // Remove the calls whose `waitTime` is used up, so that they fail. A call with `waitTime: 0` stays queued if it arrived after the
    // rejected lock request was sent. The lock may have become free in between, so the call gets a new request.
    return this.take(({ since }) => since <= latest || (waitTime > 0 && since + waitTime <= now));
  }

  /** Removes and returns the calls whose `waitTime` is over. Calls that arrived after the given lock request was sent stay queued. */
  expired(request: StoreRequest, now: number): readonly Call[] {
    return this.take(({ since }) => since <= request.at && since + this.waitTime <= now);
  }

  /** Whether any queued call arrived before the given lock request was sent. Such a call can time out before the request does. */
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
 * Returns a filter that fills one batch: it is given the queued calls in order, and accepts them while their items total at most
 * `maxItems`. The oldest call is accepted even if it has more items, because its list is never split. Calls with an empty list are accepted
 * too, so the method may run with no items.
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

/**
 * Converts an argument to text, to find out whether two calls have equal arguments and may share a batch. Returns undefined for an argument
 * that is compared by identity, such as an object.
 */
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
      // Symbols are normally compared by identity, through a WeakMap. A symbol from `Symbol.for()` can't be a WeakMap key, so its name is
      // used.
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
