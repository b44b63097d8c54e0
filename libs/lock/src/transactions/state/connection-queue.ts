/**
 * The order of the statements on a transaction's one connection. Read `enter`, `leave` and `admitNext` for the usual way, then
 * `tryInterleave` and `interleaveDelayOf` for guests, and then `noteQuery`.
 */
import type { Statement } from '../../contracts/data-layer.js';
import { isSavepointStatement, locksRows, type SqlFamily } from '../../sql/statements.js';
import { holderAround, nodesOf, type Frame, type TreeNode, type Wait } from '../../core/call-tree/frames.js';
import { Level } from './level.js';
import {
  POLL_INTERVAL_MS,
  MANUAL_INTERLEAVE_DELAY_MS,
  QUERY_INTERLEAVE_DELAY_MS,
  SAVEPOINT_INTERLEAVE_DELAY_MS,
} from './interleave-delays.js';
import { isInCycle, MAX_STANDSTILL_MS, noteProgress, noteWait } from '../../core/call-tree/wait-graph.js';

/** What code wants the connection for. */
export interface ConnectionRequest {
  /**
   * `lock` takes a lock or writes a fence. `undo` and `first` come before all others, whichever level has the connection. `first`
   * doesn't count as work of the application.
   */
  readonly purpose: 'read' | 'write' | 'lock' | 'begin' | 'manual begin' | 'release' | 'undo' | 'first';
  readonly level: Level;
  readonly frame: Frame | undefined;
  /** Only of a read or write. */
  readonly statement?: Statement;
  /** Whether it is a query without a lock. */
  readonly isPlain?: boolean;
  /** Whether it may run beside others of its kind and level, because the client orders them. */
  readonly sharesSlot?: boolean;
  /** Whether it is a read that may call a function which writes. */
  mayWrite?: boolean;
}

/** A request while it has the connection. Queries inside it, such as those of a subscriber, don't wait for it. */
export class Slot implements TreeNode {
  readonly kind = 'step';
  isOver = false;
  /** Whether it was let in for the rollback that follows: see {@link ConnectionQueue.flush}. */
  isFlushed = false;
  /** Ends a stream, which keeps the connection until it is read. */
  stop: (() => void) | undefined;

  constructor(
    readonly request: ConnectionRequest,
    readonly around: readonly TreeNode[],
  ) {}
}

/** Not by its class, which differs between copies of this package. */
export function isSlot(node: TreeNode): node is Slot {
  return 'isFlushed' in node;
}

interface QueuedRequest extends Wait {
  readonly request: ConnectionRequest;
  readonly admit: (slot: Slot | undefined) => void;
}

/**
 * Decides which request uses the connection of a transaction: one at a time, and those of the newest savepoint only, because its
 * rollback undoes all that ran since its begin. A request runs beside another only if it has `sharesSlot`, is inside a {@link Slot}, or
 * is let in by {@link flush}.
 *
 * But that savepoint may be waiting for another request, such as the query of a DataLoader. So when it stays idle, another
 * request enters it as a **guest**. The more a rollback would harm the guest, the longer the guest waits first.
 */
export class ConnectionQueue {
  readonly root = new Level();
  /** The level that has the connection. */
  top = this.root;
  /** The requests that have the connection. Not a `Set`, which would cost each query a microsecond. */
  readonly running: Slot[] = [];
  /** Made for the first request that has to wait. */
  private queued: Map<Level | 'first', Set<QueuedRequest>> | undefined;
  /**
   * Reads beside a savepoint that their call has begun by hand. They may belong to it, or to a method whose listener has begun it.
   * So its rollback fails the transaction only if a write to its tables follows.
   */
  private doubtfulReads: readonly (readonly [reader: Level, savepoint: Level])[] = [];
  /** Whether a level `wasDelayed`. */
  hasDelayed = false;
  private idleSince = 0;
  private timer: NodeJS.Timeout | undefined;

  /**
   * @param onChange - called when a request has ended
   * @param onStuck - called when savepoints wait for each other's end
   * @param onSecondManual - called when a manual savepoint has waited in vain for the end of another, and enters it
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

  /** Whether code in a level has the connection, or waits for it. */
  hasWorkIn(outer: Level): boolean {
    const isInside = ({ purpose, level }: ConnectionRequest): boolean =>
      purpose !== 'first' && level.isInside(outer);
    return this.running.some(({ request }) => isInside(request)) || this.hasWaiter(isInside);
  }

  /** Whether a manual savepoint waits for the end of another. */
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

  /** The slot must end with {@link leave}. Resolves to undefined after {@link dismiss}. */
  enter(request: ConnectionRequest): Slot | Promise<Slot | undefined> {
    const isFree = this.isBusy
      ? this.isInsideSlot(request) || this.mayRunBeside(request)
      : this.hasRight(request);
    if (isFree) return this.occupy(request);
    if (request.purpose !== 'release' && !this.hasRight(request))
      request.level.wasDelayed = this.hasDelayed = true;
    return new Promise((resolve) => {
      const waiter: QueuedRequest = {
        request,
        blockers: () => (this.hasRight(request) ? [] : [this.top]),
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
    // Guests don't count, or a loop of reads would keep a write out for ever.
    const { purpose } = slot.request;
    if (purpose !== 'first' && (!isQuery(purpose) || this.hasRight(slot.request))) this.idleSince = now;
    this.admitNext();
    this.onChange();
  }

  /** A savepoint has ended: its waiters go on in the level around it. */
  regroup(): void {
    for (const [place, waiters] of this.waiters) {
      if (place === 'first' || place.effective === place) continue;
      this.waiters.delete(place);
      for (const waiter of waiters) this.add(waiter);
    }
  }

  /**
   * Lets the waiting plain queries of a level in at once, because it is about to be rolled back. The bare client would have sent
   * them before that rollback. Afterwards, they would be stored.
   */
  flush(level: Level): void {
    if (this.queued === undefined) return;
    for (const waiter of [...this.waiters.values()].flatMap((waiters) => [...waiters])) {
      const { request } = waiter;
      if (request.isPlain === true && request.level.effective.isInside(level))
        this.admit(waiter).isFlushed = true;
    }
  }

  /** The transaction takes no more requests. */
  dismiss(): void {
    if (this.queued === undefined) return;
    clearTimeout(this.timer);
    for (const waiters of this.waiters.values()) for (const waiter of waiters) waiter.admit(undefined);
    this.waiters.clear();
  }

  /**
   * Notes which savepoints can't be rolled back any more without harm to the code that sends this query.
   *
   * @param hasLocks - without locks, a guest may read rows that are then rolled back, as it may on the bare client
   */
  noteQuery(request: ConnectionRequest, hasLocks: boolean, family?: SqlFamily): void {
    if (this.top === this.root) return;
    if (request.purpose === 'write')
      this.top.noteWrite(request.level.effective, request.statement ?? '', family);
    else if (hasLocks) this.noteRead(request, family);
    else if (request.level.effective !== this.top)
      this.top.noteRead(request.level.effective, request.statement ?? '', family);
  }

  /** Whether a write goes to a table in which code that goes on has read what a manual savepoint has rolled back since. */
  hasReadUndone(statement: Statement): boolean {
    return this.doubtfulReads.some(
      ([reader, { merged }]) => merged.isUndone && !reader.isUndone && merged.showsWritesTo(statement),
    );
  }

  wasReadBeside(savepoint: Level): boolean {
    return this.doubtfulReads.some(([reader, level]) => level === savepoint && !reader.isUndone);
  }

  private noteRead(request: ConnectionRequest, family: SqlFamily | undefined): void {
    const { level: reader, statement = '' } = request;
    // PostgreSQL frees the rows of a locking read with the savepoint in which it has run.
    const seen = this.seenBy(request, family === 'postgres' && isLockingRead(request));
    this.top.noteRead(reader, statement, family);
    for (const level of this.savepoints) {
      if (seen.includes(level)) level.noteDependent(reader);
      else if (!reader.isInside(level) && level.showsWritesTo(statement)) this.noteDoubt(reader, level);
    }
  }

  private noteDoubt(reader: Level, level: Level): void {
    const open = this.doubtfulReads.filter(([, each]) => each.merged !== this.root);
    const isKnown = open.some(([one, other]) => one === reader && other === level);
    this.doubtfulReads = isKnown ? open : [...open, [reader, level]];
  }

  /** The savepoints of other code whose writes a read can see. With `all`, also those without such writes. */
  private seenBy(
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
    if (request.sharesSlot !== true || !this.hasRight(request)) return false;
    const [running] = this.running;
    return running?.request.sharesSlot === true && !this.waiters.has('first') && !this.waiters.has(this.top);
  }

  private hasRight(request: ConnectionRequest): boolean {
    const place = placeOf(request);
    return place === 'first' || place === this.top;
  }

  private add(waiter: QueuedRequest): void {
    const place = placeOf(waiter.request);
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
    // A savepoint that is about to be rolled back takes no guest. On PostgreSQL, it may already refuse every statement.
    if (this.top.isFailing) return this.admitNext();
    const idle = performance.now() - this.idleSince;
    for (const waiters of this.waiters.values()) {
      for (const waiter of waiters) {
        const patience = this.interleaveDelayOf(waiter.request);
        const isDue = idle >= patience;
        if (!isDue && (patience === Infinity || !isInCycle(waiter))) continue;
        this.top.hasInterleavedWork ||= isDue && patience > 0;
        if (isDue && this.isSecondManual(waiter.request)) this.onSecondManual();
        return void this.admit(waiter);
      }
    }
    if (idle > MAX_STANDSTILL_MS) this.onStuck();
    else this.admitNext();
  }

  /**
   * Milliseconds for which the newest savepoint must be idle before a request enters it. A request in a cycle of waits enters
   * sooner, unless this is `Infinity`.
   */
  private interleaveDelayOf(request: ConnectionRequest): number {
    const { purpose, statement } = request;
    const { isManual, hasInterleavedWork } = this.top;
    if (purpose === 'release' || (typeof statement === 'string' && isSavepointStatement(statement)))
      return Infinity;
    const isPlainRead = purpose === 'read' && request.mayWrite !== true;
    if (isPlainRead && this.seenBy(request, isLockingRead(request)).length === 0) return 0;
    if (purpose === 'manual begin' || !(isManual || isQuery(purpose))) return SAVEPOINT_INTERLEAVE_DELAY_MS;
    if (hasInterleavedWork) return 0;
    return isManual ? MANUAL_INTERLEAVE_DELAY_MS : QUERY_INTERLEAVE_DELAY_MS;
  }
}

/** Without a lock it doesn't count, because the bare client would send it at once. */
function isLockingRead({ statement, isPlain }: ConnectionRequest): boolean {
  return isPlain !== true && typeof statement === 'string' && locksRows(statement);
}

function placeOf({ purpose, level }: ConnectionRequest): Level | 'first' {
  return purpose === 'undo' || purpose === 'first' ? 'first' : level.effective;
}

export function isQuery(purpose: ConnectionRequest['purpose']): boolean {
  return purpose === 'read' || purpose === 'write';
}
