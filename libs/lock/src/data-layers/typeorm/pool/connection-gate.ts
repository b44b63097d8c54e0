/** The queues in which calls of `typeormLock()` wait inside this process, so that waiting calls don't use up the connection pool. */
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

/** The queue in which the calls of this process wait for one lock. Only the first call takes a connection. */
class LockQueue extends FifoMutex {
  stage: Stage = 'connecting';
  /** When the first call in this queue was last seen with a connection, by `performance.now()`. */
  connectedAt = -Infinity;
  changed: Latch<void> | undefined;
}

/** The right to use one of the `maxConnections`. */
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
  /**
   * How many locked calls have a connection from the pool right now. A call that was let through but still waits for the pool doesn't
   * count.
   */
  private connected = 0;
  /** The transactions in which a nested call is waiting for another lock, each with the number of such nested calls. */
  private readonly nesting = new Map<object, number>();

  /** @param connectionWaitTime - how many milliseconds a call with `waitTime: 0` waits while other locks use all connections */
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

  isConnecting(name: string): boolean {
    return this.queues.get(name)?.stage === 'connecting';
  }

  isAsking(name: string): boolean {
    return this.queues.get(name)?.stage === 'asking';
  }

  /** Whether the first call in this queue has several keys, and is waiting in the queue of a later key. */
  isQueued(name: string): boolean {
    return this.queues.get(name)?.stage === 'queued';
  }

  /** Whether calls are queued for this lock behind a first call that is still waiting for a connection. */
  waitsBehindConnecting(name: string): boolean {
    return this.waiting(name) > 0 && this.isConnecting(name);
  }

  /**
   * Waits until the call is first in its lock's queue. Hundreds of calls may wait here, and the garbage collector copies everything that
   * they refer to again and again. So a waiting call should refer to few objects.
   *
   * @returns true when the call is first. It must later call {@link leave}. False after the wait time, or after {@link dismissWaiters}.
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
   * Whether any call in this queue has had a connection since `time`. If so, the calls behind it were waiting for the lock, and not for the
   * pool.
   */
  wasConnectedSince(name: string, time: number): boolean {
    const queue = this.queues.get(name);
    return queue !== undefined && (queue.stage !== 'connecting' || queue.connectedAt > time);
  }

  /** Records the stage of the first call in a queue, and wakes the calls in {@link waitUntilFirstConnects}. */
  advance(name: string, stage: Stage): void {
    const queue = this.queues.get(name);
    if (queue === undefined) return;
    if (queue.stage !== 'connecting') queue.connectedAt = performance.now();
    queue.stage = stage;
    queue.changed?.set();
    queue.changed = undefined;
  }

  /**
   * Finds out why a call's `waitTime` has ended in a lock's queue: the lock may be busy, or the first call in the queue may just lack a
   * connection. So this waits until the first call has a connection, and resolves to how far that call has come. It resolves to undefined
   * if the waiting call has become first itself.
   *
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

  /** Counts a nested call while it waits for a lock on the connection of its outer call. {@link adviceOnNesting} uses the count. */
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
   * Advice for an error message, if more than half of the connections only wait for the locks of nested calls. The usual advice would not
   * help then, because a larger pool would fill up, too.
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
   * Waits until the call may use one of the `maxConnections`. With the returned permit, it may request a connection from the pool.
   *
   * @param isOfEndHook - whether a hook such as `afterTransactionCommit` has made the call. Such a call gets a permit at once, because the
   *   calls before it may be waiting for the connection that the hook still has.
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
      // If the call is no longer in the queue, it was admitted at the last moment, and goes on.
      if (this.permitWaiters.delete(admit)) throw error;
    }
    wait.restartConnectTimeout();
    if (wait.waitTime > 0) wait.allowLateResponse();
    return this.newPermit();
  }

  /**
   * Waits for `connected`, which resolves when this call may take a connection, or when the call ahead of it has one. A timeout throws an
   * error that names the likely cause.
   *
   * The call's `waitTime` limits this wait, unless it is 0. `waitTime: 0` only means "don't wait for the lock's holder", so such a call may
   * wait for `connectionWaitTime` here.
   */
  private async untilConnected(connected: Promise<void>, wait: WaitLimit): Promise<void> {
    const isWithin = (limit: number): Promise<boolean> =>
      wait.until(connected, limit).then(
        () => true,
        (error: unknown) => (error instanceof ResponseTimeout ? false : Promise.reject(error as Error)),
      );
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
    throw new ResponseTimeout(
      `${usedUp}. Lock for a shorter time, raise maxConnections of typeormLock() and the pool, or use sqlLock(), whose holders keep ` +
        'no connection',
    );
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
    if (this.permitWaiters.size > 0 && this.used <= this.limit()) this.permitWaiters.admitNext();
    else this.used -= 1;
  }
}
