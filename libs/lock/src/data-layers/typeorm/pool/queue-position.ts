import { callsAround } from '../../../core/call/holding-call.js';
import { hasIdleConnection, poolQueueOf, type PoolQueue } from '../internals/pool-inspection.js';
import type { Source } from '../internals/private-members.js';

/**
 * The connection requests in the pool's queue that come from locked calls. The library moves a locked call forward in that queue, to make
 * up for its wait for the lock, but never past one of these requests.
 */
const callRequests = new WeakSet<object>();

/**
 * The requests in the pool's queue that a locked call has already overtaken. The library moves a locked call forward in that queue, to make
 * up for the time that it has waited for its lock. A call that locks outside the database, as with `redisLock()`, doesn't overtake these
 * requests a second time, so they can't starve.
 */
const overtaken = new WeakSet<object>();

/**
 * The position that a call would have in the pool's queue if it had requested a connection on arrival, as a plain transaction does. A
 * locked call requests its connection only after it has waited for its key, and is then moved to this position.
 *
 * Otherwise, the calls for one key would each pass the whole queue of an overloaded pool, one after another, and time out. A call moves
 * ahead only of requests that came after it, so other queries don't starve. No pool has a public API for this. If the pool's private queue
 * can't be found, the call just waits longer.
 */
export class PoolQueuePosition {
  readonly arrivedAt = performance.now();
  /**
   * The connection request that was last in the pool's queue when the locked call arrived. The call's own request is later inserted behind
   * it.
   */
  private predecessor: object | undefined;
  private isRecorded = false;

  /**
   * Creates a place in the connection pool's queue for one locked call. The call's request for a connection is later moved forward to it.
   *
   * @param alternates - if true, the call doesn't overtake a request that another locked call has already overtaken. Locked calls and
   *   ordinary requests then get connections in turn.
   */
  private constructor(
    private readonly source: Source,
    private readonly alternates: boolean,
  ) {}

  /** Records the current end of the pool's queue as the position of a call that has just arrived. */
  static last(source: Source): PoolQueuePosition {
    return new PoolQueuePosition(source, false).record();
  }

  /**
   * Reserves a place in the connection pool's queue for a call that must first wait for its lock in another store, such as Redis. When the
   * call has its lock, its connection request is moved forward to that place.
   *
   * No option limits how many connections such calls use. So they take turns with ordinary requests, which could otherwise starve.
   *
   * The place is recorded after all pending microtasks, so that an earlier un-awaited `update()` reaches the queue first.
   */
  static beforeOtherStore(source: Source): PoolQueuePosition {
    const position = new PoolQueuePosition(source, true);
    // This records the position after all pending microtasks have run. `process.nextTick` alone could run before them.
    queueMicrotask(() => process.nextTick(() => position.record()));
    return position;
  }

  /**
   * Returns the place in the connection pool's queue that {@link beforeOtherStore} has reserved for the running locked call, while the call
   * waited for its lock in a store such as Redis. Undefined if no place was reserved.
   */
  static ofRunningCall(source: Source): PoolQueuePosition | undefined {
    const position = callsAround().at(0)?.placeInPool;
    return position instanceof PoolQueuePosition && position.source === source && position.isRecorded
      ? position
      : undefined;
  }

  private record(): this {
    this.predecessor = lastOf(poolQueueOf(this.source));
    this.isRecorded = true;
    return this;
  }

  /**
   * Calls `connect`, which requests a connection from the pool. If that request has to wait in the pool's queue, it is moved forward to the
   * position that this object has recorded.
   */
  take<T>(connect: () => T): T {
    const queue = poolQueueOf(this.source);
    const others = queue?.length ?? 0;
    const connecting = connect();
    if (queue?.length !== others + 1) return connecting;
    const own = queue.pop() as object;
    callRequests.add(own);
    // Moving the request forward would gain nothing if a connection is idle, or if no other request has joined the pool's queue since the
    // locked call arrived. So the request stays at the end, which avoids rebuilding a long queue.
    if (hasIdleConnection(this.source) || lastOf(queue) === this.predecessor) {
      queue.push(own);
      return connecting;
    }
    const requests = Array.from({ length: others }, () => queue.pop() as object).reverse();
    let position = requests.findIndex((request) => request === this.predecessor) + 1;
    const staysAhead = (request: object): boolean =>
      callRequests.has(request) || (this.alternates && overtaken.has(request));
    while (position < others && staysAhead(requests[position])) position += 1;
    if (position < others) overtaken.add(requests[position]);
    for (const request of requests.toSpliced(position, 0, own)) queue.push(request);
    return connecting;
  }
}

/** Returns the last request in the queue. It pops and pushes, because the queues of `pg` and `mysql2` share no method for peeking. */
function lastOf(queue: PoolQueue | undefined): object | undefined {
  const last = queue?.pop();
  if (last !== undefined) queue?.push(last);
  return last;
}
