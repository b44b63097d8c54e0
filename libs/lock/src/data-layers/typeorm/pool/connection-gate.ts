/** The queues in which calls of `typeormLock()` wait inside this process, so that waiting calls don't use up the connection pool. */
import { RAISE_WAIT_TIME } from '../../../contracts/lock-error.js';
import { FifoMutex, type TurnRequest } from '../../../utils/fifo-mutex.js';
import { Latch } from '../../../utils/promises.js';
import { AdmissionQueue } from './admission-queue.js';
import { ExplainedTimeout, ResponseTimeout, type WaitLimit } from '../internals/call-wait-limit.js';

/**
 * How far the first call in a lock's queue has come:
 * - `queued`: the call has several keys, and waits in the queue of a later key;
 * - `connecting`: it waits for a connection;
 * - `asking`: it has a connection, and waits for the lock in the database;
 * - `holding`: it has the lock.
 */
export type Stage = 'queued' | 'connecting' | 'asking' | 'holding';

/** The first cures for calls that wait for connections, because an import with `Promise.all` is the usual cause. */
export const BURST_ADVICE = `If your code starts many calls at once, as with Promise.all, start fewer at a time, or ${RAISE_WAIT_TIME}`;

/** The queue in which the calls of this process wait for one lock. Only the first call takes a connection. */
class LockQueue extends FifoMutex {
  stage: Stage = 'connecting';
  /** When the first call in this queue was last seen with a connection, by `performance.now()`. */
  connectedAt = -Infinity;
  changed: Latch<void> | undefined;
}

/** A locked call's right to use one connection of the pool. The option `maxConnections` limits how many permits exist at a time. */
export interface Permit {
  /** Records that the pool has given the call a connection. */
  markConnected(): void;
  /** Returns the permit, which admits the next call. Does nothing the second time. */
  leave(): void;
}

/**
 * Makes calls wait *before* they take a connection. A call first waits for its key, in order of arrival. Then it waits for a permit to use
 * one of the `maxConnections`, in an {@link AdmissionQueue}.
 *
 * For each lock, only one call of this process holds the lock or waits for it in the database. So five hundred calls for one row use one
 * connection. All locks of this process together use at most `maxConnections`, so that the application's other queries always find a
 * connection.
 */
export class ConnectionGate {
  private readonly queues = new Map<string, LockQueue>();
  private readonly permitWaiters = new AdmissionQueue();
  private used = 0;
  /** How many permits have been returned so far. While this rises, the calls with connections are not stuck. */
  private returned = 0;
  /** How many locked calls have a connection from the pool right now. Calls that are still waiting for the pool are not included. */
  private connected = 0;
  /** The transactions in which a nested call is waiting for another lock, each with the number of such nested calls. */
  private readonly nesting = new Map<object, number>();

  /**
   * @param limit - returns how many connections all locks may use together: the option `maxConnections`
   * @param connectionWaitTime - how many milliseconds a call with `waitTime: 0` waits while other locks use
   *   all those connections
   */
  constructor(
    private readonly limit: () => number,
    private readonly connectionWaitTime = 0,
  ) {}

  /** How many calls of this process wait for this lock, not counting the first call in its queue. */
  waiting(name: string): number {
    return this.queues.get(name)?.queueLength ?? 0;
  }

  /** Whether this lock's calls are held up by `maxConnections`: the first call in its queue has no connection, and the limit is reached. */
  lacksPermit(name: string): boolean {
    return this.permitWaiters.size > 0 && this.isConnecting(name);
  }

  /**
   * Whether `maxConnections` is the likely cause of a long wait for this lock: calls are queued for permits, and no call of this process
   * holds the lock. The lock's first call may just have got its permit.
   */
  isSlowedByPermits(name: string): boolean {
    return this.permitWaiters.size > 0 && this.queues.get(name)?.stage !== 'holding';
  }

  isConnecting(name: string): boolean {
    return this.queues.get(name)?.stage === 'connecting';
  }

  isAsking(name: string): boolean {
    return this.queues.get(name)?.stage === 'asking';
  }

  isQueued(name: string): boolean {
    return this.queues.get(name)?.stage === 'queued';
  }

  /** Whether calls are queued for this lock behind a first call that is still waiting for a connection. */
  waitsBehindConnecting(name: string): boolean {
    return this.waiting(name) > 0 && this.isConnecting(name);
  }

  /**
   * Waits until the call is first in the in-memory queue of its lock.
   *
   * This method should allocate few objects. Hundreds of calls may wait here, and the garbage collector repeatedly copies all that they
   * refer to.
   *
   * @returns true once the call is first, and must later call {@link leave}. False if its `waitTime` is over, or after
   *   {@link dismissWaiters}.
   * @throws the signal's reason, if the signal aborts first.
   */
  enter(name: string, request: TurnRequest): Promise<boolean> {
    return this.queueOf(name).enter(request);
  }

  /** Makes the call first in its lock's queue if that needs no wait, and returns whether it did. See {@link enter}. */
  tryEnter(name: string): boolean {
    return this.queueOf(name).tryEnter();
  }

  /**
   * Whether any call in this lock's queue has had a database connection since `time`. This tells why a call in the queue has timed out: if
   * true, the lock was busy, and if false, the pool gave no connection.
   */
  wasConnectedSince(name: string, time: number): boolean {
    const queue = this.queues.get(name);
    return queue !== undefined && (queue.stage !== 'connecting' || queue.connectedAt > time);
  }

  /**
   * Records the {@link Stage} of the first call in a lock's queue. Wakes the calls behind it that wait for
   * such a change in {@link waitUntilFirstConnects}.
   */
  advance(name: string, stage: Stage): void {
    const queue = this.queues.get(name);
    if (queue === undefined) return;
    if (queue.stage !== 'connecting') queue.connectedAt = performance.now();
    queue.stage = stage;
    queue.changed?.set();
    queue.changed = undefined;
  }

  /**
   * Finds out why a call has timed out while it waited in this process's queue for a lock. Either the lock is busy, or the head of the
   * queue is only waiting for a database connection. To tell which, this waits until the head has stopped waiting for a connection.
   *
   * @returns what the head of the queue is doing then, such as `holding` the lock. Undefined if the timed-out call has become the head.
   * @throws {ResponseTimeout} no connection came in time.
   */
  async waitUntilFirstConnects(name: string, wait: WaitLimit): Promise<Stage | undefined> {
    for (;;) {
      const queue = this.queueOf(name);
      if (queue.tryEnter()) {
        wait.restartConnectTimeout();
        return undefined;
      }
      if (queue.stage !== 'connecting') return queue.stage;
      await this.untilConnected((queue.changed ??= new Latch()).promise, wait);
    }
  }

  leave(name: string): void {
    const queue = this.queues.get(name);
    this.advance(name, 'connecting');
    queue?.leave();
    // An empty queue is deleted, or the map would grow with every key that was ever locked.
    if (queue?.isTaken === false) this.queues.delete(name);
  }

  /**
   * Awaits `acquiring`, the lock request of a locked method that was called inside another locked method. Meanwhile the outer method's
   * `transaction` is recorded as blocking a connection, so that {@link adviceOnNesting} can explain a full pool.
   */
  async whileNested<T>(transaction: object, acquiring: Promise<T>): Promise<T> {
    const { nesting } = this;
    nesting.set(transaction, (nesting.get(transaction) ?? 0) + 1);
    try {
      return await acquiring;
    } finally {
      const rest = (nesting.get(transaction) ?? 0) - 1;
      if (rest > 0) nesting.set(transaction, rest);
      else nesting.delete(transaction);
    }
  }

  /**
   * Advice for the error of a call that got no connection. Defined only if more than half of `maxConnections` are used by locked methods
   * that are waiting for a second, nested lock. The usual advice, a larger pool, would not help then, because that pool would fill up too.
   */
  get adviceOnNesting(): string | undefined {
    const { size } = this.nesting;
    if (size <= this.limit() / 2) return undefined;
    return (
      `${size === 1 ? 'One call keeps' : `${size} calls keep`} a connection while a nested call waits for another key. Name that key in ` +
      'the outer call too, in an array, so that the call waits without a connection'
    );
  }

  /** At shutdown, ends the wait of all calls that are not yet first in their lock's queue. */
  dismissWaiters(): void {
    for (const queue of this.queues.values()) queue.dismissWaiters();
  }

  /**
   * Waits until the call gets a {@link Permit}.
   *
   * @param isOfEndHook - whether a hook such as `afterTransactionCommit` has made the call. Such a call gets
   *   a permit at once, because the calls before it may be waiting for the connection that the hook still
   *   has.
   * @param arrivedAt - when the call began to wait for its lock
   * @throws {ResponseTimeout} no permit came in time.
   */
  async acquirePermit(wait: WaitLimit, isOfEndHook: boolean, arrivedAt: number): Promise<Permit> {
    wait.throwIfAborted();
    if ((this.permitWaiters.size === 0 && this.used < this.limit()) || isOfEndHook) {
      this.used += 1;
      return this.newPermit();
    }
    let admit: () => void = () => undefined;
    try {
      await this.untilConnected(
        new Promise<void>((resolve) => this.permitWaiters.add((admit = resolve), arrivedAt)),
        wait,
      );
    } catch (error) {
      // The wait has failed. But if the call is no longer in `permitWaiters`, it has got its permit at the last moment, so the error is
      // ignored.
      if (this.permitWaiters.delete(admit)) throw error;
    }
    wait.restartConnectTimeout();
    if (wait.waitTime > 0) wait.allowLateResponse();
    return this.newPermit();
  }

  /**
   * Waits for the promise `connected`, which resolves when a locked call no longer has to wait for a database connection. Throws a timeout
   * error that names the likely cause if that takes too long.
   *
   * The time limit is normally the call's `waitTime`. But `waitTime: 0` only means "don't wait for another holder of the lock". So for such
   * a call, the limit is the option `connectionWaitTime`.
   */
  private async untilConnected(connected: Promise<void>, wait: WaitLimit): Promise<void> {
    const isWithin = (limit: number): Promise<boolean> =>
      wait.until(connected, limit).then(
        () => true,
        (error: unknown) => (error instanceof ResponseTimeout ? false : Promise.reject(error as Error)),
      );
    const returnedBefore = this.returned;
    if (await isWithin(wait.leftToReachDatabase)) return;
    if (this.connected === 0) {
      throw new ResponseTimeout(
        'the pool gave no connection in time. Check that the server runs, and the size of the pool',
      );
    }
    if (wait.waitTime === 0 && (await isWithin(Math.max(0, this.connectionWaitTime - wait.waited)))) return;
    const usedUp = `other locks used all ${this.limit()} connections for locks for ${Math.round(wait.waited)} ms`;
    const { adviceOnNesting } = this;
    if (adviceOnNesting !== undefined) throw new ExplainedTimeout(`${usedUp}. ${adviceOnNesting}`);
    const message =
      `${usedUp}. ${BURST_ADVICE}. Otherwise lock for a shorter time, raise maxConnections of typeormLock() and the pool, or use ` +
      'sqlLock(), whose holders keep no connection';
    throw this.returned > returnedBefore ? new ExplainedTimeout(message) : new ResponseTimeout(message);
  }

  private queueOf(name: string): LockQueue {
    return this.queues.getOrInsertComputed(name, () => new LockQueue());
  }

  private newPermit(): Permit {
    let state: 'connecting' | 'connected' | 'left' = 'connecting';
    return {
      markConnected: () => {
        state = 'connected';
        this.connected += 1;
      },
      leave: () => {
        if (state === 'connected') this.connected -= 1;
        if (state !== 'left') this.admitNext();
        state = 'left';
      },
    };
  }

  private admitNext(): void {
    this.returned += 1;
    if (this.permitWaiters.size > 0 && this.used <= this.limit()) this.permitWaiters.admitNext();
    else this.used -= 1;
  }
}
