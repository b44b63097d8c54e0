import { FifoMutex, type TurnRequest } from '../../../contracts/fifo-mutex.js';
import { Latch } from '../../../core/tree/waits.js';
import type { LockWish } from '../../../sql/dialect.js';
import { LimitOver, type WaitLimit } from './wait-limit.js';

/** How far the first call of a queue has come. */
export type Stage = 'connecting' | 'asking' | 'holding';

/** The calls of this process for one lock. */
class LockQueue extends FifoMutex {
  stage: Stage = 'connecting';
  changed: Latch<void> | undefined;
}

/** A call that waits for a connection. */
export interface Borrower<Connection> {
  /** The lock that is taken in the message that commits the last call's transaction. */
  readonly wish: LockWish | undefined;
  /** Gives the call a connection, or none if it may open its own. Returns false if the call has given up. */
  take(connection?: Connection): boolean;
}

/**
 * Where calls wait *before* they take a connection, first come, first served.
 *
 * Only one call of this process per lock holds it or waits for it in the database. So five hundred calls for one row
 * use one connection. All locks of this process together use `maxConnections` at most, so that the application's other
 * queries always find one. While calls wait, a connection goes from one to the next instead of back to the pool.
 */
export class ConnectionGate<Connection> {
  private readonly queues = new Map<string, LockQueue>();
  private borrowers = new Set<Borrower<Connection>>();
  private used = 0;
  /** How many connections the pool has given. */
  connected = 0;
  /** How many connections look for their next borrower. */
  private choosing = 0;

  /** @param connectionWaitTime - milliseconds that a non-waiting call waits for a connection that other locks use */
  constructor(
    readonly maxConnections: number,
    private readonly open: (
      wait: WaitLimit,
      key: string,
      gate: ConnectionGate<Connection>,
    ) => Promise<Connection>,
    private readonly connectionWaitTime = 0,
  ) {}

  /** How many calls wait behind the first one. */
  waiting(name: string): number {
    return this.queues.get(name)?.queueLength ?? 0;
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

  /** Notes how far the first call of a queue has come. */
  advance(name: string, stage: Stage): void {
    const queue = this.queues.get(name);
    if (queue === undefined) return;
    queue.stage = stage;
    queue.changed?.set();
    queue.changed = undefined;
  }

  /**
   * For a call whose wait time is over. The call before it may have no connection yet, and may never get the lock. So this waits
   * until that call has a connection, and resolves to its stage. It resolves to undefined if the caller has become the first.
   *
   * @throws {LimitOver} no connection came in time.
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

  /** Ends the wait of all calls that are not first yet. */
  dismissWaiters(): void {
    for (const queue of this.queues.values()) queue.dismissWaiters();
  }

  /**
   * Waits for a connection.
   *
   * @throws {LimitOver} none came in time.
   */
  async connect(wait: WaitLimit, key: string, wish?: LockWish): Promise<Connection> {
    wait.throwIfAborted();
    if (this.hasRoom) {
      this.used += 1;
      return this.open(wait, key, this);
    }
    let given: { readonly connection: Connection | undefined } | undefined;
    let isWaiting = true;
    let tell: () => void = () => undefined;
    const borrower: Borrower<Connection> = {
      wish,
      take(connection) {
        if (!isWaiting) return false;
        given = { connection };
        tell();
        return true;
      },
    };
    this.borrowers.add(borrower);
    try {
      await this.untilConnected(new Promise<void>((resolve) => (tell = resolve)), wait);
    } catch (error) {
      // A connection that came at the last moment goes to the call, which returns it to the pool.
      if (given === undefined) {
        isWaiting = false;
        this.borrowers.delete(borrower);
        throw error;
      }
    }
    if (given?.connection !== undefined) return given.connection;
    wait.reachAnew();
    return this.open(wait, key, this);
  }

  /** `waitTime: 0` means "not behind a holder", and sets no limit for a free lock. Any other `waitTime` does. */
  private async untilConnected(connected: Promise<void>, wait: WaitLimit): Promise<void> {
    const isWithin = (limit: number): Promise<boolean> =>
      wait.until(connected, limit).then(
        () => true,
        (error: unknown) => (error instanceof LimitOver ? false : Promise.reject(error as Error)),
      );
    if (await isWithin(wait.leftToReach)) return;
    if (this.connected === 0) {
      throw new LimitOver(
        'the pool gave no connection in time. Check that the server runs, and the size of the pool',
      );
    }
    if (wait.waitTime === 0 && (await isWithin(Math.max(0, this.connectionWaitTime - wait.waited)))) return;
    throw new LimitOver(
      `other locks used all ${this.maxConnections} connections for locks for ${Math.round(wait.waited)} ms. Lock for a shorter ` +
        'time, raise maxConnections of typeormLock() and the pool, or use sqlLock(), whose holders keep no connection',
    );
  }

  private queueOf(name: string): LockQueue {
    let queue = this.queues.get(name);
    if (queue === undefined) this.queues.set(name, (queue = new LockQueue()));
    return queue;
  }

  /**
   * Picks the next call for a connection that is about to commit. It waits one tick, because calls that become first with
   * this commit need that long to arrive here.
   */
  async choose(): Promise<Borrower<Connection> | undefined> {
    this.choosing += 1;
    await new Promise<void>((resolve) => process.nextTick(resolve));
    this.choosing -= 1;
    const next = this.takeBorrower();
    this.letOpen();
    return next;
  }

  takeBorrower(): Borrower<Connection> | undefined {
    const first = this.borrowers.values().next().value;
    if (first !== undefined) this.borrowers.delete(first);
    return first;
  }

  /** The connection that a call was to get has ended: the call is the first in the queue again. */
  putBack(borrower: Borrower<Connection>): void {
    this.borrowers = new Set([borrower, ...this.borrowers]);
    this.letOpen();
  }

  /** A connection has ended, or is the pool's again. */
  gone(): void {
    this.used -= 1;
    this.letOpen();
  }

  private get hasRoom(): boolean {
    return this.used < this.maxConnections && this.choosing === 0;
  }

  /** Lets calls open connections of their own while there is room for more. */
  private letOpen(): void {
    while (this.borrowers.size > 0 && this.hasRoom) if (this.takeBorrower()?.take()) this.used += 1;
  }
}
