import { FifoMutex, type TurnRequest } from '../../../utils/fifo-mutex.js';
import { Latch } from '../../../utils/promises.js';
import { Admissions } from './admissions.js';
import { ExplainedLimit, AnswerTimeout, type WaitLimit } from '../internals/wait-limit.js';

/** How far the first call of a queue has come. It is `queued` while it waits in the queue of a later key. */
export type Stage = 'queued' | 'connecting' | 'asking' | 'holding';

/** The calls of this process for one lock. */
class LockQueue extends FifoMutex {
  stage: Stage = 'connecting';
  /** When its first call was last seen with a connection, by `performance.now()`. */
  connectedAt = -Infinity;
  changed: Latch<void> | undefined;
}

/** The right to use one of the `maxConnections`. */
export interface Permit {
  /** The pool has given the call a connection. */
  noteConnection(): void;
  /** Lets the next call in. Does nothing the second time. */
  leave(): void;
}

/**
 * Where calls wait *before* they take a connection: for their key in order of arrival, and then among the {@link Admissions}.
 *
 * Only one call of this process per lock holds it or waits for it in the database. So five hundred calls for one row
 * use one connection. All locks of this process together use `maxConnections` at most, so that the application's other
 * queries always find one.
 */
export class ConnectionGate {
  private readonly queues = new Map<string, LockQueue>();
  private readonly seatWaiters = new Admissions();
  private used = 0;
  /** How many connections the pool has given. */
  private connected = 0;
  /** The transactions of calls in which a nested call waits for a lock, with the number of those. */
  private readonly nesting = new Map<object, number>();

  /** @param connectionWaitTime - milliseconds that a non-waiting call waits for a connection that other locks use */
  constructor(
    private readonly limit: () => number,
    private readonly connectionWaitTime = 0,
  ) {}

  /** How many calls wait behind the first one. */
  waiting(name: string): number {
    return this.queues.get(name)?.queueLength ?? 0;
  }

  /** Whether the first call of a queue has no connection, while calls wait for one of the `maxConnections`. */
  lacksSeat(name: string): boolean {
    return this.seatWaiters.size > 0 && this.isConnecting(name);
  }

  isConnecting(name: string): boolean {
    return this.queues.get(name)?.stage === 'connecting';
  }

  isAsking(name: string): boolean {
    return this.queues.get(name)?.stage === 'asking';
  }

  /** Whether the first call of a queue waits in another queue. */
  isQueued(name: string): boolean {
    return this.queues.get(name)?.stage === 'queued';
  }

  /** Whether calls wait behind a first one that has no connection yet. */
  waitsBehindConnecting(name: string): boolean {
    return this.waiting(name) > 0 && this.isConnecting(name);
  }

  /**
   * Waits until the call is first in its queue. Hundreds of calls may wait here, and the garbage collector copies what they refer to again
   * and again, so they should refer to little.
   *
   * @returns true when the call is first, which must end with {@link leave}; false after the wait time, or after
   *   {@link dismissWaiters}.
   * @throws the signal's reason when it aborts first.
   */
  enter(name: string, request: TurnRequest): Promise<boolean> {
    return this.queueOf(name).enter(request);
  }

  /** {@link enter} without a wait. */
  tryEnter(name: string): boolean {
    return this.queueOf(name).tryEnter();
  }

  /** Whether a call of this queue has had a connection since a time. The calls behind it have then waited for the lock, not for the pool. */
  wasConnectedSince(name: string, time: number): boolean {
    const queue = this.queues.get(name);
    return queue !== undefined && (queue.stage !== 'connecting' || queue.connectedAt > time);
  }

  /** Notes how far the first call of a queue has come. */
  advance(name: string, stage: Stage): void {
    const queue = this.queues.get(name);
    if (queue === undefined) return;
    if (queue.stage !== 'connecting') queue.connectedAt = performance.now();
    queue.stage = stage;
    queue.changed?.set();
    queue.changed = undefined;
  }

  /**
   * For a call whose wait time is over. The call before it may have no connection yet, and may never get the lock. So this waits
   * until that call has a connection, and resolves to its stage. It resolves to undefined if the caller has become the first.
   *
   * @throws {AnswerTimeout} no connection came in time.
   */
  async outwait(name: string, wait: WaitLimit): Promise<Stage | undefined> {
    for (;;) {
      const queue = this.queueOf(name);
      if (queue.tryEnter()) {
        wait.reachAnew();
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
    // The map would grow with every key that was ever locked.
    if (queue?.isTaken === false) this.queues.delete(name);
  }

  /** Counts a nested call while it waits with the connection of the call around it. */
  async whileNested<T>(transaction: object, asking: Promise<T>): Promise<T> {
    const { nesting } = this;
    nesting.set(transaction, (nesting.get(transaction) ?? 0) + 1);
    try {
      return await asking;
    } finally {
      const rest = (nesting.get(transaction) ?? 0) - 1;
      if (rest > 0) nesting.set(transaction, rest);
      else nesting.delete(transaction);
    }
  }

  /** Set if most connections only wait for nested calls. A larger pool would fill up, too. */
  get adviceOnNesting(): string | undefined {
    const { size } = this.nesting;
    if (size <= this.limit() / 2) return undefined;
    return (
      `${size === 1 ? 'One call keeps' : `${size} calls keep`} a connection while a nested call waits for another key. Name that key in ` +
      'the outer call too, in an array, so that the call waits without a connection'
    );
  }

  /** Ends the wait of all calls that are not first yet. */
  dismissWaiters(): void {
    for (const queue of this.queues.values()) queue.dismissWaiters();
  }

  /**
   * Waits until the call may ask the pool for a connection.
   *
   * @param isOfEndHook - such a call doesn't wait, because the calls before it may wait for the connection of that hook
   * @param arrivedAt - when the call began to wait for its lock
   * @throws {AnswerTimeout} none came in time.
   */
  async takeSeat(wait: WaitLimit, isOfEndHook: boolean, arrivedAt: number): Promise<Permit> {
    wait.throwIfAborted();
    if ((this.seatWaiters.size === 0 && this.used < this.limit()) || isOfEndHook) {
      this.used += 1;
      return this.newSeat();
    }
    let admit: () => void = () => undefined;
    try {
      await this.untilConnected(
        new Promise<void>((resolve) => this.seatWaiters.add((admit = resolve), arrivedAt)),
        wait,
      );
    } catch (error) {
      // Unless its turn came at the last moment.
      if (this.seatWaiters.delete(admit)) throw error;
    }
    wait.reachAnew();
    if (wait.waitTime > 0) wait.allowLateAnswer();
    return this.newSeat();
  }

  /** `waitTime: 0` means "not behind a holder", and sets no limit for a free lock. Any other `waitTime` does. */
  private async untilConnected(connected: Promise<void>, wait: WaitLimit): Promise<void> {
    const isWithin = (limit: number): Promise<boolean> =>
      wait.until(connected, limit).then(
        () => true,
        (error: unknown) => (error instanceof AnswerTimeout ? false : Promise.reject(error as Error)),
      );
    if (await isWithin(wait.leftToReach)) return;
    if (this.connected === 0) {
      throw new AnswerTimeout(
        'the pool gave no connection in time. Check that the server runs, and the size of the pool',
      );
    }
    if (wait.waitTime === 0 && (await isWithin(Math.max(0, this.connectionWaitTime - wait.waited)))) return;
    const usedUp = `other locks used all ${this.limit()} connections for locks for ${Math.round(wait.waited)} ms`;
    const { adviceOnNesting } = this;
    if (adviceOnNesting !== undefined) throw new ExplainedLimit(`${usedUp}. ${adviceOnNesting}`);
    throw new AnswerTimeout(
      `${usedUp}. Lock for a shorter time, raise maxConnections of typeormLock() and the pool, or use sqlLock(), whose holders keep ` +
        'no connection',
    );
  }

  private queueOf(name: string): LockQueue {
    return this.queues.getOrInsertComputed(name, () => new LockQueue());
  }

  private newSeat(): Permit {
    let state: 'connecting' | 'connected' | 'left' = 'connecting';
    return {
      noteConnection: () => {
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
    if (this.seatWaiters.size > 0 && this.used <= this.limit()) this.seatWaiters.admitNext();
    else this.used -= 1;
  }
}
