import { callsAround } from '../../../core/call/holding-call.js';
import { hasIdleConnection, poolQueueOf, type PoolQueue } from '../internals/pools.js';
import type { Source } from '../internals/private-members.js';

/** The requests of calls, moved or not. Later ones queue behind them. */
const placed = new WeakSet<object>();

/** The requests that have let a call go just before them. */
const passed = new WeakSet<object>();

/**
 * The place that a call would have had in the pool's queue if it had asked for a connection on arrival, as a transaction by hand does.
 *
 * Without it, the calls for one key would each pass the whole queue of an overloaded pool, one after another, and run out of time.
 * A call overtakes only requests that came after it, so other queries don't starve. No pool has a public way to do this. If its queue
 * can't be found, the call just waits longer.
 */
export class PoolPlace {
  readonly arrivedAt = performance.now();
  /** The last request that was waiting on arrival. */
  private predecessor: object | undefined;
  private isNoted = false;

  /** @param alternates - whether each other request lets only one call go before it */
  private constructor(
    private readonly source: Source,
    private readonly alternates: boolean,
  ) {}

  /** The present end of the queue. */
  static last(source: Source): PoolPlace {
    return new PoolPlace(source, false).note();
  }

  /**
   * For a call that is about to wait for its lock in another store. No `maxConnections` limits such calls, so they alternate with
   * other requests. The place is noted after all pending microtasks, which an un-awaited `update()` needs to reach the pool.
   */
  static beforeOtherStore(source: Source): PoolPlace {
    const place = new PoolPlace(source, true);
    // A tick alone could run before the microtasks.
    queueMicrotask(() => process.nextTick(() => place.note()));
    return place;
  }

  /** The place that the running call has got from {@link beforeOtherStore}. */
  static ofRunningCall(source: Source): PoolPlace | undefined {
    const place = callsAround().at(0)?.placeInPool;
    return place instanceof PoolPlace && place.source === source && place.isNoted ? place : undefined;
  }

  private note(): this {
    this.predecessor = lastOf(poolQueueOf(this.source));
    this.isNoted = true;
    return this;
  }

  /** Moves the request that `connect` makes to this place. */
  take<T>(connect: () => T): T {
    const queue = poolQueueOf(this.source);
    const others = queue?.length ?? 0;
    const connecting = connect();
    if (queue?.length !== others + 1) return connecting;
    const own = queue.pop() as object;
    placed.add(own);
    // If no request has come since the call's arrival, a long queue need not be rebuilt.
    if (hasIdleConnection(this.source) || lastOf(queue) === this.predecessor) {
      queue.push(own);
      return connecting;
    }
    const requests = Array.from({ length: others }, () => queue.pop() as object).reverse();
    let place = requests.findIndex((request) => request === this.predecessor) + 1;
    const staysAhead = (request: object): boolean =>
      placed.has(request) || (this.alternates && passed.has(request));
    while (place < others && staysAhead(requests[place])) place += 1;
    if (place < others) passed.add(requests[place]);
    for (const request of requests.toSpliced(place, 0, own)) queue.push(request);
    return connecting;
  }
}

/** The queues of `pg` and `mysql2` have no common method for this. */
function lastOf(queue: PoolQueue | undefined): object | undefined {
  const last = queue?.pop();
  if (last !== undefined) queue?.push(last);
  return last;
}
