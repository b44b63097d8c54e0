/**
 * Orders the statements on a transaction's one connection, so that the rollback of a savepoint doesn't undo the work of parallel code.
 *
 * Read `enter`, `leave` and `admitNext` for the usual case. Then read `tryInterleave` and `interleaveDelayOf` for interleaved work, and
 * then `noteQuery`.
 */
import type { Statement } from '../../contracts/data-layer.js';
import { isSavepointStatement, locksRows, type SqlFamily } from '../../sql/sql-text-analysis.js';
import { holderAround, nodesOf, type Frame, type TreeNode, type Wait } from '../../core/call-tree/frames.js';
import { Level } from './transaction-level.js';
import {
  POLL_INTERVAL_MS,
  MANUAL_INTERLEAVE_DELAY_MS,
  QUERY_INTERLEAVE_DELAY_MS,
  SAVEPOINT_INTERLEAVE_DELAY_MS,
} from './interleave-delays.js';
import { isInCycle, MAX_STANDSTILL_MS, noteProgress, noteWait } from '../../core/call-tree/wait-graph.js';

/** A request to use the connection of a transaction. */
export interface ConnectionRequest {
  /**
   * What the connection is needed for. Three of the values need explaining:
   * - `lock` takes a lock in the database, or writes a lock's token into the lock table.
   * - `undo` is a rollback. It goes ahead of the waiting requests, even while a savepoint of other code is open.
   * - `first` is an urgent statement of the library, such as a lock's renewal. It goes ahead too, and doesn't count as work of the
   *   application.
   */
  readonly purpose: 'read' | 'write' | 'lock' | 'begin' | 'manual begin' | 'release' | 'undo' | 'first';
  readonly level: Level;
  readonly frame: Frame | undefined;
  /** Set only for a read or write. */
  readonly statement?: Statement;
  /**
   * Whether the query runs outside any locked call, in a transaction that has no lock. Such a query should behave as it does without the
   * library.
   */
  readonly isWithoutLock?: boolean;
  /**
   * Whether this query may be sent without waiting for the running one, because the database client puts its queries in order itself. Both
   * queries must have this flag, and belong to the same transaction or savepoint.
   */
  readonly sharesSlot?: boolean;
  /** Whether this is a read that may call a function which writes, as in `SELECT create_order()`. */
  mayWrite?: boolean;
}

/**
 * One request's use of the transaction's connection, such as one running query. That query may cause further queries, as when a TypeORM
 * subscriber sends one. Those queries share this slot, because the first query can't end before they do.
 */
export class Slot implements TreeNode {
  readonly kind = 'step';
  isOver = false;
  /** Whether the query was admitted early, to run before a rollback: see {@link ConnectionQueue.flush}. */
  isFlushed = false;
  /** Set if the request is a stream, which keeps the connection until it is read. Closes the stream. */
  stop: (() => void) | undefined;

  constructor(
    readonly request: ConnectionRequest,
    readonly around: readonly TreeNode[],
  ) {}
}

/**
 * Whether a node of the async context is a {@link Slot}. This doesn't use `instanceof`, because a process may load two copies of this
 * package, each with its own class.
 */
export function isSlot(node: TreeNode): node is Slot {
  return 'isFlushed' in node;
}

interface QueuedRequest extends Wait {
  readonly request: ConnectionRequest;
  readonly admit: (slot: Slot | undefined) => void;
}

/**
 * Decides which request, such as a query, may use the one connection of a transaction. Requests run one at a time. While a savepoint is
 * open, the requests of other code wait, because the savepoint's rollback would undo them too.
 *
 * But the savepoint's code may itself await such a request, for example the batched query of a DataLoader. To avoid that deadlock, the
 * request runs inside the savepoint once the savepoint has been idle for a while. This is called **interleaved work**. The more a rollback
 * would harm the request, the longer the request waits first.
 *
 * Three kinds of request may run in parallel with another: those with `sharesSlot`, those that a running request causes ({@link Slot}), and
 * those that {@link flush} admits.
 */
export class ConnectionQueue {
  readonly root = new Level();
  /**
   * The newest open savepoint, or the transaction itself if there is none. Queries from the code inside `top` get the connection. Queries
   * from outside wait, because a rollback of `top` would undo them too.
   */
  top = this.root;
  /** The requests that have the connection. Not a `Set`, which would cost each query a microsecond. */
  readonly running: Slot[] = [];
  /**
   * The requests that wait for the connection, grouped by the transaction or savepoint that they belong to. Rollbacks and lock renewals are
   * in the group `first`, which goes ahead of all others. Undefined until a request has to wait.
   */
  private queued: Map<Level | 'first', Set<QueuedRequest>> | undefined;
  /**
   * The reads that may have seen the uncommitted writes of a savepoint without a callback. For example, a locked method calls
   * `runner.startTransaction()`, updates a table through the runner, and reads that table through a repository.
   *
   * If the savepoint is rolled back, the method has read values that no longer exist. The library can't tell whether the method expects
   * that, because an event listener may have begun the savepoint. So it fails the transaction only if a write to that table follows.
   */
  private readsBesideManual: readonly (readonly [reader: Level, savepoint: Level])[] = [];
  /** Whether any request has had to wait for the savepoint of other code: see `Level.wasDelayed`. */
  hasDelayed = false;
  private idleSince = 0;
  private timer: NodeJS.Timeout | undefined;

  /**
   * Creates the queue for the connection of one transaction.
   *
   * @param onChange - called when a request, such as a query, has ended
   * @param onStuck - called when savepoints wait for each other's end
   * @param onSecondManual - called when one savepoint begins inside another after waiting in vain for its end, and both have no callback,
   *   as with `startTransaction()`
   */
  constructor(
    private readonly onChange: () => void,
    private readonly onStuck: () => void,
    private readonly onSecondManual: () => void,
  ) {}

  private get waiters(): Map<Level | 'first', Set<QueuedRequest>> {
    return (this.queued ??= new Map<Level | 'first', Set<QueuedRequest>>());
  }

  get isBusy(): boolean {
    return this.running.length > 0;
  }

  get hasWaitingWork(): boolean {
    return this.hasWaiter(({ purpose }) => purpose !== 'first');
  }

  /** Whether code in the given transaction or savepoint, or in a savepoint inside it, has the connection or waits for it. */
  hasWorkIn(outer: Level): boolean {
    const isInside = ({ purpose, level }: ConnectionRequest): boolean =>
      purpose !== 'first' && level.isInside(outer);
    return this.running.some(({ request }) => isInside(request)) || this.hasWaiter(isInside);
  }

  /** Whether a savepoint without a callback, as from `startTransaction()`, waits for the end of another such savepoint. */
  get hasSecondManual(): boolean {
    return this.hasWaiter((request) => this.isSecondManual(request));
  }

  private isSecondManual({ purpose }: ConnectionRequest): boolean {
    return purpose === 'manual begin' && this.top.isManual;
  }

  private hasWaiter(fits: (request: ConnectionRequest) => boolean): boolean {
    if (this.queued === undefined) return false;
    for (const waiters of this.waiters.values()) {
      for (const { request } of waiters) if (fits(request)) return true;
    }
    return false;
  }

  /** The open savepoints, the newest first. */
  get savepoints(): readonly Level[] {
    const levels: Level[] = [];
    for (let level = this.top; level.enclosing !== undefined; level = level.enclosing) levels.push(level);
    return levels;
  }

  /**
   * Waits until a request, such as a query, may use the connection. Returns a `Slot`: pass it to {@link leave} when the request is done.
   * Resolves to undefined if the transaction stops taking requests first ({@link dismiss}).
   */
  enter(request: ConnectionRequest): Slot | Promise<Slot | undefined> {
    const isFree = this.isBusy
      ? this.isInsideSlot(request) || this.mayRunBeside(request)
      : this.hasRightOfWay(request);
    if (isFree) return this.occupy(request);
    if (request.purpose !== 'release' && !this.hasRightOfWay(request))
      request.level.wasDelayed = this.hasDelayed = true;
    return new Promise((resolve) => {
      const waiter: QueuedRequest = {
        request,
        blockers: () => (this.hasRightOfWay(request) ? [] : [this.top]),
        admit(slot) {
          forget();
          resolve(slot);
        },
      };
      const forget = noteWait(request.frame, waiter);
      this.add(waiter);
      this.admitNext();
    });
  }

  leave(slot: Slot): void {
    slot.isOver = true;
    if (this.running.at(-1) === slot) this.running.pop();
    else this.running.splice(this.running.indexOf(slot), 1);
    const now = noteProgress(slot.around, -1);
    // Restarts the idle clock of the newest savepoint. A write from outside that savepoint waits until the savepoint has been idle for a
    // while. Queries from outside must not restart the clock, or a loop of outside reads would keep that write waiting for ever.
    const { purpose } = slot.request;
    if (purpose !== 'first' && (!isQuery(purpose) || this.hasRightOfWay(slot.request))) this.idleSince = now;
    this.admitNext();
    this.onChange();
  }

  /**
   * Called when a savepoint has ended. The waiting requests of that savepoint's code move to the queue of the savepoint or transaction
   * around it.
   */
  regroup(): void {
    for (const [place, waiters] of this.waiters) {
      if (place === 'first' || place.effective === place) continue;
      this.waiters.delete(place);
      for (const waiter of waiters) this.add(waiter);
    }
  }

  /**
   * Sends the waiting queries of a transaction or savepoint at once, because its ROLLBACK follows. This applies only to queries that
   * involve no lock, which should behave as they do without the library's queue. They would then have run before the ROLLBACK, and been
   * undone. If they ran after it, their writes would be stored.
   */
  flush(level: Level): void {
    if (this.queued === undefined) return;
    for (const waiter of [...this.waiters.values()].flatMap((waiters) => [...waiters])) {
      const { request } = waiter;
      if (request.isWithoutLock === true && request.level.effective.isInside(level))
        this.admit(waiter).isFlushed = true;
    }
  }

  /** Called when the transaction takes no more requests. For each waiting request, {@link enter} resolves to undefined. */
  dismiss(): void {
    if (this.queued === undefined) return;
    clearTimeout(this.timer);
    for (const waiters of this.waiters.values()) for (const waiter of waiters) waiter.admit(undefined);
    this.waiters.clear();
  }

  /**
   * Records which code has sent a query while a savepoint is open. A rollback of that savepoint can then tell whether it undoes the writes
   * of outside code, or rows that outside code has read.
   *
   * @param hasLocks - whether the transaction has a lock. If not, outside code may read rows that are then rolled back, as it may without
   *   the library.
   */
  noteQuery(request: ConnectionRequest, hasLocks: boolean, family?: SqlFamily): void {
    if (this.top === this.root) return;
    if (request.purpose === 'write')
      this.top.noteWrite(request.level.effective, request.statement ?? '', family);
    else if (hasLocks) this.noteRead(request, family);
    else if (request.level.effective !== this.top)
      this.top.noteRead(request.level.effective, request.statement ?? '', family);
  }

  /**
   * Whether a write could store values that were rolled back. That happens in these steps:
   * 1. A savepoint without a callback, as from `startTransaction()`, changes a table.
   * 2. Code outside the savepoint reads that table.
   * 3. The savepoint is rolled back, and `statement` now writes to that table.
   */
  hasReadUndone(statement: Statement): boolean {
    return this.readsBesideManual.some(
      ([reader, { merged }]) => merged.isUndone && !reader.isUndone && merged.showsWritesTo(statement),
    );
  }

  wasReadBeside(savepoint: Level): boolean {
    return this.readsBesideManual.some(([reader, level]) => level === savepoint && !reader.isUndone);
  }

  private noteRead(request: ConnectionRequest, family: SqlFamily | undefined): void {
    const { level: reader, statement = '' } = request;
    // On PostgreSQL, `SELECT … FOR UPDATE` loses its row locks if the savepoint in which it ran is rolled back. So a locking read depends
    // on every open savepoint of other code, even on one without writes.
    const seen = this.savepointsSeenBy(request, family === 'postgres' && isLockingRead(request));
    this.top.noteRead(reader, statement, family);
    for (const level of this.savepoints) {
      if (seen.includes(level)) level.noteDependent(reader);
      else if (!reader.isInside(level) && level.showsWritesTo(statement))
        this.recordReadBesideManual(reader, level);
    }
  }

  private recordReadBesideManual(reader: Level, level: Level): void {
    const open = this.readsBesideManual.filter(([, each]) => each.merged !== this.root);
    const isKnown = open.some(([one, other]) => one === reader && other === level);
    this.readsBesideManual = isKnown ? open : [...open, [reader, level]];
  }

  /**
   * Finds the open savepoints of other code whose uncommitted writes this read could see. The savepoints that the reading code is in are
   * left out.
   *
   * @param all - also lists the savepoints of other code that have written nothing which the read could see
   */
  private savepointsSeenBy(
    { level: reader, statement = '', frame }: ConnectionRequest,
    all: boolean,
  ): readonly Level[] {
    const isOwn = (level: Level): boolean =>
      reader.isInside(level) || (level.isManual && level.call === holderAround(frame));
    return this.savepoints.filter((level) => !isOwn(level) && (all || level.showsWritesTo(statement)));
  }

  isInsideSlot({ purpose, frame }: ConnectionRequest): boolean {
    return (
      purpose !== 'first' &&
      nodesOf(frame).some((node) => isSlot(node) && !node.isOver && this.running.includes(node))
    );
  }

  private mayRunBeside(request: ConnectionRequest): boolean {
    if (request.sharesSlot !== true || !this.hasRightOfWay(request)) return false;
    const [running] = this.running;
    return running?.request.sharesSlot === true && !this.waiters.has('first') && !this.waiters.has(this.top);
  }

  /**
   * Whether a request, such as a query, may use the connection as soon as it is free. That is true for requests from inside the newest
   * savepoint, for rollbacks, and for lock renewals. Any other request must also wait for that savepoint to end.
   */
  private hasRightOfWay(request: ConnectionRequest): boolean {
    const place = waitGroupOf(request);
    return place === 'first' || place === this.top;
  }

  private add(waiter: QueuedRequest): void {
    const place = waitGroupOf(waiter.request);
    this.waiters.getOrInsertComputed(place, () => new Set<QueuedRequest>()).add(waiter);
  }

  private occupy(request: ConnectionRequest): Slot {
    const slot = new Slot(request, nodesOf(request.frame));
    this.running.push(slot);
    noteProgress(slot.around, 1);
    return slot;
  }

  private admit(waiter: QueuedRequest): Slot {
    for (const [place, waiters] of this.waiters) {
      if (waiters.delete(waiter) && waiters.size === 0) this.waiters.delete(place);
    }
    const slot = this.occupy(waiter.request);
    waiter.admit(slot);
    return slot;
  }

  private admitNext(): void {
    if (this.isBusy || this.queued === undefined || this.queued.size === 0) return;
    const [next] = this.waiters.get('first') ?? this.waiters.get(this.top) ?? [];
    if (next !== undefined) return void this.admit(next);
    const delay = this.top.hasInterleavedWork ? 1 : POLL_INTERVAL_MS;
    this.timer ??= setTimeout(() => this.tryInterleave(), delay);
  }

  private tryInterleave(): void {
    this.timer = undefined;
    if (this.isBusy || this.waiters.size === 0) return;
    // Requests of other code must not run inside a savepoint that is about to be rolled back, so they go on waiting. On PostgreSQL, every
    // statement in that savepoint may already fail.
    if (this.top.isFailing) return this.admitNext();
    const idle = performance.now() - this.idleSince;
    for (const waiters of this.waiters.values()) {
      for (const waiter of waiters) {
        const delay = this.interleaveDelayOf(waiter.request);
        const isDue = idle >= delay;
        if (!isDue && (delay === Infinity || !isInCycle(waiter))) continue;
        this.top.hasInterleavedWork ||= isDue && delay > 0;
        if (isDue && this.isSecondManual(waiter.request)) this.onSecondManual();
        return void this.admit(waiter);
      }
    }
    if (idle > MAX_STANDSTILL_MS) this.onStuck();
    else this.admitNext();
  }

  /**
   * A request from outside the newest savepoint normally waits for that savepoint to end. But if the savepoint stays idle, the request runs
   * inside it. This returns the necessary idle time, in milliseconds.
   *
   * A deadlocked request runs sooner, unless the result is `Infinity`.
   */
  private interleaveDelayOf(request: ConnectionRequest): number {
    const { purpose, statement } = request;
    const { isManual, hasInterleavedWork } = this.top;
    if (purpose === 'release' || (typeof statement === 'string' && isSavepointStatement(statement)))
      return Infinity;
    const isPlainRead = purpose === 'read' && request.mayWrite !== true;
    if (isPlainRead && this.savepointsSeenBy(request, isLockingRead(request)).length === 0) return 0;
    if (purpose === 'manual begin' || !(isManual || isQuery(purpose))) return SAVEPOINT_INTERLEAVE_DELAY_MS;
    if (hasInterleavedWork) return 0;
    return isManual ? MANUAL_INTERLEAVE_DELAY_MS : QUERY_INTERLEAVE_DELAY_MS;
  }
}

/**
 * Whether a read locks rows, as `SELECT … FOR UPDATE` does. Such a read waits while other code has a savepoint open, because that
 * savepoint's rollback could release the row locks. Always false if no distributed lock is involved: the read is then sent at once, as it
 * is without the library.
 */
function isLockingRead({ statement, isWithoutLock }: ConnectionRequest): boolean {
  return isWithoutLock !== true && typeof statement === 'string' && locksRows(statement);
}

function waitGroupOf({ purpose, level }: ConnectionRequest): Level | 'first' {
  return purpose === 'undo' || purpose === 'first' ? 'first' : level.effective;
}

export function isQuery(purpose: ConnectionRequest['purpose']): boolean {
  return purpose === 'read' || purpose === 'write';
}
