/**
 * This folder has the rules for work inside a database transaction with locks. They are the same for every ORM and database.
 *
 * - A `Transaction` waits for the work that has begun in it (`pending-work.ts`), and decides what becomes of later work (this file).
 * - A **level** is a transaction or one of its savepoints (`level.ts`). The newest has the connection (`connection-queue.ts`).
 * - A **savepoint** is made as its client makes it (`savepoint.ts`, `savepoint-stack.ts`).
 * - A **handle** is the client's object for a level: a `tx` or a manager.
 * - A **link** connects a transaction to the data layer that has its connection (`link.ts`). Its **source** is the data source or
 *   transaction host that it was begun on (`transaction-source.ts`).
 * - Each query of the application passes the **gate** of its transaction (`query-gate.ts`).
 * - Its **ending** commits it or rolls it back, and decides what a failed statement means (`ending.ts`, `failures.ts`).
 * - A **fence** is a lock's token in the lock table. It makes the database refuse a holder that has lost its lock (`fences.ts`).
 * - `transaction-coordinator.ts` and `transactions-of-call.ts` begin and end transactions for the calls of `core/`.
 *
 * In this file, read the way of a query first: `query`, `serve`. Then that of a savepoint: `begin`, `release`, `undo`. Then that of the
 * commit: `settle`, `seal`, `end`.
 */
import { setMaxListeners } from 'node:events';
import { setImmediate } from 'node:timers/promises';
import {
  LATER_QUERY_REFUSED,
  LockConfigurationError,
  LockLostError,
  LockNotOwnedError,
} from '../../contracts/lock-error.js';
import type { Statement } from '../../contracts/data-layer.js';
import { mayCall, mayCallAny } from '../../sql/functions.js';
import { ConnectionQueue, isQuery, Slot, type ConnectionRequest } from './connection-queue.js';
import {
  currentFrame,
  holderAround,
  isCall,
  activeFrame,
  nodesOf,
  runAt,
  type CallNode,
  type Frame,
  type TreeNode,
} from '../../core/call-tree/frames.js';
import { isHoldingCall, type HoldingCall } from '../../core/call/holding-call.js';
import type { Hold } from '../../core/call-tree/hold.js';
import type { Outcome, ScopeFrame, TransactionScope } from '../../core/call-tree/transaction-scope.js';
import { effectOf, onlyReads } from '../../sql/statement-effects.js';
import { Ending } from './ending.js';
import { rolledBack } from './failures.js';
import type { Level, SavepointMaker } from './level.js';
import type { Link } from './link.js';
import { PendingWork } from './pending-work.js';
import { SavepointStack, UNAWAITED_ADVICE } from './savepoint-stack.js';
import { PLAIN_WORDING, type TransactionSource, type Wording } from './transaction-source.js';
import { Latch } from '../../utils/promises.js';

/** Read at load, so that the fake timers of a test don't stop every commit. */
const nextImmediate = setImmediate;

const DONE = Promise.resolve();

/** How long work that can't run in a transaction waits for its end, in case the transaction's code doesn't await that work. */
const MAX_END_WAIT_MS = 1_000;

/** The place of code in a transaction. */
export interface LevelFrame extends ScopeFrame {
  readonly node: Level;
  readonly transaction: Transaction;
  /** Whether all queries of the source run in it. In the application's own transaction, only those of a transactional call do. */
  readonly joinsAllQueries: boolean;
}

interface SavepointOptions {
  readonly joinsAllQueries?: boolean;
  readonly isManual?: boolean;
  /** By default, its link decides. */
  readonly make?: SavepointMaker;
}

/** The innermost level around the running code that is not over: of one source, or of any. */
export function levelAround(source?: TransactionSource, innermost = currentFrame()): LevelFrame | undefined {
  for (let frame = innermost; frame !== undefined; frame = frame.outer) {
    if (!isLevelFrame(frame) || frame.node.isOver) continue;
    if (source === undefined || frame.transaction.link.source === source) return frame;
  }
  return undefined;
}

/** All such levels, the innermost first. */
export function levelsAround(source?: TransactionSource): readonly LevelFrame[] {
  const levels: LevelFrame[] = [];
  for (
    let frame = levelAround(source);
    frame !== undefined;
    frame = frame.outer && levelAround(source, frame.outer)
  )
    levels.push(frame);
  return levels;
}

/** Whether the running code is inside a locked call, or its innermost transaction is open and has a lock. */
export function isInsideLock(): boolean {
  if (holderAround(currentFrame()) !== undefined) return true;
  const transaction = levelAround()?.transaction;
  return transaction?.isOpen === true && transaction.hasLocks;
}

export function isLevelFrame(frame: Frame): frame is LevelFrame {
  return frame.node.kind === 'transaction';
}

/**
 * A database transaction that has locks or may get some, whichever library has its connection.
 *
 *     open ── settle, seal ──► ending ──► committed: later work begins afresh
 *       └─────── fail ───────────┴──────► undone: later reads run outside and read-only, later writes are refused
 *
 * Reads are refused too, while `Ending.refusesReads`.
 *
 * Three questions differ in how near a lock is:
 *
 * - {@link hasLocks}: a call inside it has wanted one.
 * - {@link isUnderLock}: that, or it was begun inside one.
 * - {@link hasRules}: that, or the running code holds one. Then those rules for late work hold, and its queue admits one query at a time.
 *
 * Without any lock, it only makes other work and the commit wait for an open savepoint.
 */
export class Transaction implements TransactionScope {
  private readonly queue: ConnectionQueue;
  /** The transaction itself, as the level around all its savepoints. */
  readonly root: Level;
  readonly begunAt = performance.now();
  /** The key of its first lock, for messages. */
  firstKey: string | undefined;
  /** The first call inside it that has wanted a lock, for messages. */
  firstLabel?: string;
  /** The cause of {@link fail}, such as a lost lock. Undefined if its own work has thrown. */
  failure: Error | undefined;
  /** The calls of `acquire()` that have a lock in it. Their code runs outside their frames. */
  readonly acquiredCalls = new Set<HoldingCall>();
  /** Whether the application has sent more than plain reads in it. A function that a SELECT calls may write. */
  mayHaveWritten = false;
  private state: 'open' | 'ending' | 'committed' | 'undone' = 'open';
  private readonly outcomeKnown = new Latch<void>();
  private pendingWork: PendingWork | undefined;
  /** Each fails the transaction if a lock is lost. The commit runs them, because a timer may be late. */
  private checks: Set<() => void> | undefined;
  private cleanUps: (() => Promise<void> | void)[] | undefined;
  /** Wakes {@link settle} and {@link drain}. */
  private changed: Latch<void> | undefined;
  /** Whether no work has begun since {@link settle} last found none. */
  private isSettled = false;
  private settlingSince: number | undefined;
  private savepointStack: SavepointStack | undefined;
  private askingFunctions: Promise<readonly string[]> | undefined;
  /** Whether it has a level that `isOrphan`. */
  private hasOrphans = false;
  private ownEnding: Ending | undefined;
  private cleaningUp: Promise<void> | undefined;
  private readonly isBegunInLock = holderAround(currentFrame()) !== undefined;

  constructor(
    readonly link: Link,
    key?: string,
  ) {
    this.firstKey = key;
    this.queue = new ConnectionQueue(
      () => this.wake(),
      () =>
        this.fail(this.usageError('its nested transactions waited for each other. End the newest one first')),
      () => this.stack.warnOfSecondManual(),
    );
    this.root = this.queue.root;
  }

  private get stack(): SavepointStack {
    return (this.savepointStack ??= new SavepointStack(this, this.queue));
  }

  private get pending(): PendingWork {
    return (this.pendingWork ??= new PendingWork(() => this.wake()));
  }

  /** Made on demand, because most transactions without a lock need none. */
  get ending(): Ending {
    return (this.ownEnding ??= new Ending(this));
  }

  /** Whether the server has ended it, unasked. */
  get isLost(): boolean {
    return this.ownEnding?.loss !== undefined;
  }

  get begunBy(): Link['begunBy'] {
    return this.link.begunBy;
  }

  get isOfTest(): boolean {
    return this.link.isOfTest === true;
  }

  /** False in an application's transaction until a call wants a lock in it. */
  get hasLocks(): boolean {
    return this.firstKey !== undefined;
  }

  /** Whether it has a lock, or was begun inside one. */
  get isUnderLock(): boolean {
    return this.hasLocks || this.isBegunInLock;
  }

  /**
   * Whether the rules for late work hold for the running code in a level. Without a lock, its late work is left to the client.
   * Exception: the library has failed the transaction, or the level `isCutOff`. The rest of its work would be stored by itself.
   */
  hasRules(level = this.level): boolean {
    return (
      this.isUnderLock ||
      this.failure !== undefined ||
      level.isCutOff ||
      holderAround(currentFrame()) !== undefined
    );
  }

  /**
   * Whether the running code may write no more in a level.
   *
   * Otherwise, if a debit failed in a `Promise.all`, the credit would be stored alone after the rollback. New transactional calls are
   * refused for the same reason.
   */
  refusesWrites(level = this.level): boolean {
    return level.isUndone && this.hasRules(level);
  }

  /** A call wants a lock in it. */
  noteKey(key: string): void {
    this.firstKey ??= key;
  }

  get isOpen(): boolean {
    return this.state === 'open';
  }

  get isEnding(): boolean {
    return this.state === 'ending';
  }

  get isCommitted(): boolean {
    return this.state === 'committed';
  }

  /** Whether {@link end} was called. With TypeORM, its ROLLBACK may not have been sent yet. */
  get hasEnded(): boolean {
    return this.cleaningUp !== undefined;
  }

  get stalledFor(): number | undefined {
    if (this.link.hidesOutsideQueries !== true || !this.isOpen) return undefined;
    // The waits for a lock and of a second manual savepoint have warnings of their own.
    const waitsForLock = [...(this.root.waits ?? [])].some(({ atStore }) => atStore !== undefined);
    return this.isBusy || waitsForLock || this.queue.hasSecondManual
      ? 0
      : performance.now() - (this.root.activeAt ?? this.begunAt);
  }

  /** Whether a statement or stream has its connection. */
  get isBusy(): boolean {
    return this.queue.isBusy;
  }

  /** Whether work of the application waits for its connection. */
  get hasWaitingWork(): boolean {
    return this.queue.hasWaitingWork;
  }

  /** The level that has the connection: its newest savepoint, or else the root. */
  get newestLevel(): Level {
    return this.queue.top;
  }

  get openSavepoints(): number {
    return this.queue.savepoints.length;
  }

  decided(): Promise<void> {
    return this.outcomeKnown.promise;
  }

  /** The place of the running code in this transaction, if it is inside. */
  get frame(): LevelFrame | undefined {
    for (let frame = currentFrame(); frame !== undefined; frame = frame.outer) {
      if (isLevelFrame(frame) && frame.transaction === this) return frame;
    }
    return undefined;
  }

  get level(): Level {
    return this.frame?.node ?? this.root;
  }

  /** Whether it is open, and the innermost call around the running code has begun it. */
  get isOfRunningCall(): boolean {
    return (
      this.isOpen &&
      this.begunBy === 'lock' &&
      this.root.call !== undefined &&
      this.root.call === holderAround(currentFrame())
    );
  }

  /** Runs work in a level: by default in that of the running code. */
  enter<T>(work: () => T, joinsAllQueries = false, wanted?: Level): T {
    const around = this.frame;
    const level = wanted ?? around?.node ?? this.root;
    const outer = activeFrame();
    if (around === undefined && this.link.begunBy !== 'application') this.root.call = holderAround(outer);
    const isEntry = around === undefined;
    joinsAllQueries ||= around?.joinsAllQueries === true;
    const frame: LevelFrame = { outer, node: level, transaction: this, isEntry, joinsAllQueries };
    if (level !== this.root) level.frame ??= frame;
    return runAt(frame, work);
  }

  /**
   * Runs a query that has passed the gate, when the connection is free. After the end of the transaction, it runs `late`. A write
   * is refused where it {@link refusesWrites}.
   */
  query<T>(
    statement: Statement,
    inside: (slot: Slot) => Promise<T>,
    late: () => Promise<T>,
    level = this.level,
  ): Promise<T> {
    const purpose = onlyReads(statement) ? 'read' : 'write';
    this.mayHaveWritten ||= purpose === 'write';
    if (purpose === 'write' && level.rows !== 'written' && effectOf(statement) === 'rows')
      level.effective.rows = 'written';
    const isPlain = !this.hasRules(level);
    const sharesSlot = isPlain && this.link.needsOrder !== true;
    const request: ConnectionRequest = {
      purpose,
      level,
      statement,
      frame: currentFrame(),
      isPlain,
      sharesSlot,
    };
    const noted = (slot: Slot): Promise<T> => {
      if (slot.isFlushed) return inside(slot);
      // A read after a rollback may call a function that writes, as in `SELECT create_order()`, which must not be stored. Outside the
      // transaction, that read fails. On MySQL and MariaDB, it may seem to succeed if only a savepoint was rolled back, but its writes are
      // undone.
      if (typeof statement === 'string' && this.refusesWrites(level))
        return this.stack.withoutWrites(() => inside(slot));
      // If a repository has read rows that `runner.startTransaction()` then rolled back, the library has only warned. A write to that table
      // could store those values, so the call fails now. Both checks can miss rows that a function wrote inside a `SELECT`.
      if (purpose === 'write' && this.queue.hasReadUndone(statement)) {
        const { manual, useCallback, handle } = this.wording;
        this.fail(
          this.usageError(
            `it read a table whose changes ${manual} then rolled back, and wrote there. ${useCallback}, or read through ${handle}`,
          ),
        );
        throw this.refusal();
      }
      this.queue.noteQuery(request, this.hasLocks, this.link.family);
      return inside(slot);
    };
    const isGuest = purpose === 'read' && this.isOpen && level.effective !== this.queue.top;
    if (isGuest && typeof statement === 'string' && mayCallAny(statement))
      this.classifyRead(request, statement);
    return this.dispatch(request, noted, late);
  }

  /** A read that waits for the savepoint of other code waits like a write, unless the database knows none of its functions. */
  private classifyRead(request: ConnectionRequest, sql: string): void {
    const known = this.link.source?.functions;
    request.mayWrite = known === undefined || mayCall(sql, known);
    if (known !== undefined) return;
    this.askFunctions()
      .then((functions) => (request.mayWrite = mayCall(sql, functions)))
      .catch(() => undefined);
  }

  /** The functions of the database that may write. Asks once. */
  askFunctions(): Promise<readonly string[]> {
    return (this.askingFunctions ??= this.sendFirst(() => this.stack.askFunctions()));
  }

  /**
   * Notes that the running code may write, through a client whose queries the library can't see.
   *
   * @throws its level was rolled back.
   */
  noteUnseenWrite(): void {
    const { level } = this;
    if (level.isUndone) throw this.refusal();
    this.mayHaveWritten = true;
    this.waitForRunningCalls(true);
    this.queue.noteQuery(
      {
        purpose: 'write',
        level,
        frame: undefined,
        statement: { reads: [], writes: 'unknown' },
      },
      true,
    );
  }

  /** Sends statements of the library, such as those that take a lock, like a query of the running code. */
  sendQueued<T>(send: () => Promise<T>): Promise<T> {
    const request: ConnectionRequest = { purpose: 'lock', level: this.level, frame: currentFrame() };
    return this.dispatch(request, send, () => Promise.reject(this.refusal()));
  }

  /**
   * Sends statements that change no data, such as a renewal, as soon as the connection is free. The COMMIT follows one that is running.
   * One that is still queued at {@link seal} rejects.
   */
  sendFirst<T>(send: () => Promise<T>): Promise<T> {
    const request: ConnectionRequest = {
      purpose: 'first',
      level: this.root,
      frame: undefined,
    };
    return this.dispatch(request, send, () => Promise.reject(this.refusal()));
  }

  /** Runs a request when the queue admits it, or `late` if the transaction has ended first. Throws instead where it {@link refuses} that. */
  private async dispatch<T>(
    request: ConnectionRequest,
    inside: (slot: Slot) => Promise<T>,
    late: () => Promise<T>,
  ): Promise<T> {
    const { purpose, level, frame } = request;
    // Without a lock, the client runs queries and new savepoints after a rollback too. Decided before the wait, because a savepoint
    // that was asked for before the rollback belongs to the work that has failed.
    const mayBeLate = isQuery(purpose) || (level.isUndone && purpose !== 'release');
    if (this.admits(request, mayBeLate)) {
      if (purpose !== 'first') this.waitForRunningCalls(purpose === 'write');
      const entering = this.queue.enter(request);
      const slot = entering instanceof Slot ? entering : await entering;
      try {
        if (slot !== undefined && (slot === entering || slot.isFlushed || this.admits(request, mayBeLate))) {
          // The gate does this for a query.
          const isOwnWork = purpose === 'lock' || purpose === 'begin' || purpose === 'manual begin';
          const preparing = isOwnWork ? this.link.settings?.apply(level) : undefined;
          if (preparing !== undefined) await preparing;
          return await runAt({ outer: frame, node: slot }, () => inside(slot));
        }
      } catch (error) {
        // The statements of a savepoint pass no gate, which would replace the driver's error by the loss.
        const isOfSavepoint = purpose === 'begin' || purpose === 'manual begin' || purpose === 'release';
        throw isOfSavepoint && this.hasLocks && this.failure instanceof LockLostError
          ? this.refusal()
          : error;
      } finally {
        if (slot !== undefined) this.queue.leave(slot);
      }
    }
    if (this.isEnding) await this.decided();
    // The error of the query that has ended the transaction must come first, also in a `Promise.all`.
    if (this.isLost) await nextImmediate();
    if (this.refuses(request, mayBeLate)) throw this.refusal();
    return late();
  }

  /** The commit waits for a running query, and that may await one of its own, as an extension of Prisma does. */
  private admits(request: ConnectionRequest, mayBeLate: boolean): boolean {
    const isInTime =
      this.isOpen || (this.isEnding && isQuery(request.purpose) && this.queue.isInsideSlot(request));
    return isInTime && !this.refuses(request, mayBeLate);
  }

  private refuses({ purpose, level }: ConnectionRequest, mayBeLate: boolean): boolean {
    return (
      purpose !== 'read' && purpose !== 'undo' && (mayBeLate ? this.refusesWrites(level) : level.isUndone)
    );
  }

  /** Makes the commit wait for the nested calls around the running code. */
  waitForRunningCalls(hasWritten = false): void {
    this.isSettled = false;
    const calls: CallNode[] = [];
    let frame = currentFrame();
    for (; frame !== undefined; frame = frame.outer) {
      if (isLevelFrame(frame) && frame.transaction === this && frame.isEntry) break;
      if (isCall(frame.node) && frame.node !== this.root.call) calls.push(frame.node);
    }
    if (frame === undefined) return;
    for (const call of calls)
      if (!call.isDone && !call.isReleasedByCaller) this.pending.addCall(call, hasWritten);
  }

  /** Makes the commit wait for work between its queries, until the returned function is called. */
  waitFor(label: string, hasWritten = false): () => void {
    this.isSettled = false;
    return this.pending.addOperation(label, this.level, hasWritten);
  }

  /** Begins a savepoint. Resolves to undefined if the transaction has ended first. After a rollback it may reject: see {@link refuses}. */
  begin(isManual = false, level = this.level, make?: SavepointMaker): Promise<Level | undefined> {
    const request: ConnectionRequest = {
      purpose: isManual ? 'manual begin' : 'begin',
      level,
      frame: currentFrame(),
    };
    const begin = async (): Promise<Level> => {
      const begun = await this.stack.begin(level.effective, isManual, make);
      this.link.settings?.begin(begun);
      return begun;
    };
    return this.dispatch<Level | undefined>(request, begin, () => Promise.resolve(undefined));
  }

  /** Releases a savepoint, after the queries and savepoints that have begun in it. */
  async release(level: Level, result?: unknown): Promise<void> {
    await nextImmediate();
    this.stopStreams(level);
    const release = async (): Promise<void> => {
      if (level.deferredError !== undefined) throw level.deferredError;
      if (level.savepoint?.isOfClient === true && this.isUnderLock) await this.link.checkSavepoint?.();
      const restoring = this.link.beforeRelease?.(level);
      if (restoring !== undefined) await restoring;
      const checking = this.link.settings?.end(level);
      if (checking !== undefined) await checking;
      await this.stack.release(level, result);
    };
    const request: ConnectionRequest = { purpose: 'release', level, frame: currentFrame() };
    try {
      await this.dispatch(request, release, () => Promise.reject(this.refusal()));
    } catch (error) {
      this.ending.noteRefusal(error);
      throw error;
    }
  }

  /**
   * Releases a call's savepoint and begins it again, before the call's own work. While the call waited for its turn at a key, the
   * call that had the turn may have written in this savepoint, as a guest. A rollback must not undo that.
   */
  async restart(level: Level): Promise<void> {
    if (level.enclosing === undefined || !level.mayHaveWrites) return;
    const request: ConnectionRequest = { purpose: 'release', level, frame: currentFrame() };
    await this.dispatch(
      request,
      () => this.stack.restart(level),
      () => Promise.reject(this.refusal()),
    );
  }

  /**
   * Called when the code of a level has thrown. Waits until its un-awaited queries have ended, for {@link MAX_QUERY_LOOP_MS} at most.
   *
   * In `void audits.save(entry); throw new BadRequestException()`, the rollback would refuse the INSERT of that `save()`. Its rejection
   * has no handler, and would end the process. Without a lock, the rollback is left to the client.
   */
  async beforeRollback(level: Level): Promise<void> {
    if (!this.isUnderLock) return;
    const deadline = performance.now() + MAX_QUERY_LOOP_MS;
    level.isFailing = true;
    while (this.isOpen && !level.isUndone) {
      // Twice, because a nested savepoint lets one pass go by before it asks for its release.
      await nextImmediate().then(() => nextImmediate());
      this.stopStreams(level);
      const left = deadline - performance.now();
      if (left <= 0 || !(this.queue.hasWorkIn(level) || this.pendingWork?.hasOperationIn(level))) break;
      await this.nextChange(left);
    }
    level.isFailing = false;
  }

  /** Rolls back a savepoint. Never rejects: if it can't be undone alone, the whole transaction fails. */
  async undo(level: Level, error?: unknown): Promise<void> {
    if (level.state !== 'open' || level.isUndone) return;
    this.queue.flush(level);
    level.undo();
    this.makeOrphans(this.queue.savepoints.filter((each) => each !== level && each.isInside(level)));
    this.stopStreams(level);
    const request: ConnectionRequest = { purpose: 'undo', level, frame: currentFrame() };
    await this.dispatch(
      request,
      () => this.stack.rollBack(level, error),
      () => Promise.resolve(),
    );
  }

  private makeOrphans(levels: readonly Level[]): void {
    for (const level of levels) level.isOrphan = this.hasOrphans = true;
  }

  /** Runs work in a savepoint, or `afresh` if the transaction has ended first. */
  async inSavepoint<T>(
    work: (level: Level) => Promise<T>,
    afresh: () => Promise<T>,
    { joinsAllQueries = false, isManual = false, make }: SavepointOptions = {},
  ): Promise<T> {
    const level = await this.begin(isManual, this.level, make);
    if (level?.savepoint === undefined) return afresh();
    // A query that the work returns may begin only when it is awaited, and that must happen inside the savepoint.
    const inside = (): Promise<T> => this.enter(() => Promise.resolve(work(level)), joinsAllQueries, level);
    const { savepoint } = level;
    try {
      const result = await savepoint.enter(inside);
      await this.release(level, result);
      return result;
    } catch (error) {
      // A locked call has waited already, before it let its listeners start.
      if (!joinsAllQueries) await this.beforeRollback(level);
      await this.undo(level, error);
      return savepoint.answer(error) as Promise<T>;
    }
  }

  /**
   * Runs the method of a transactional call in a level of its own, so that it is undone if it throws.
   *
   * If un-awaited work makes the call after the commit, `afresh` takes the lock again, and commits separately.
   */
  runCall<T>(
    work: () => Promise<T>,
    afresh: () => Promise<T> = () => Promise.reject(this.refusal()),
  ): Promise<T> {
    const { frame } = this;
    const hasLevel = frame?.joinsAllQueries === true && frame.node.call === holderAround(currentFrame());
    return hasLevel && this.isOpen ? work() : this.inSavepoint(work, afresh, { joinsAllQueries: true });
  }

  expectLock(call: CallNode, key: string): void {
    this.noteKey(key);
    this.firstLabel ??= call.label;
    this.link.expectLock?.(key);
    if (!call.isReleasedByCaller || !isHoldingCall(call)) return;
    this.acquiredCalls.add(call);
    void call.done().then(() => this.acquiredCalls.delete(call));
  }

  noteWait(): void {
    const pool = this.link.source?.pool;
    if (this.isOpen && pool?.add(this) === true) this.onEnd(() => pool.delete(this));
  }

  adviceSince(time: number): string | undefined {
    return this.link.source?.pool.adviceSince(time);
  }

  isAmong(values: readonly unknown[]): boolean | undefined {
    return this.link.isAmong?.(values);
  }

  /** Whether it ends within {@link MAX_END_WAIT_MS}. If not, it is taken to await the running code. */
  endsSoon(): Promise<boolean> {
    if (!this.isOpen) return this.decided().then(() => true);
    return new Promise((resolve) => {
      const timer = setTimeout(resolve, MAX_END_WAIT_MS, false);
      this.onEnd(() => (clearTimeout(timer), resolve(true)));
    });
  }

  noteNewLock(label: string, key: string): Promise<void> | undefined {
    return this.link.noteNewLock?.(label, key);
  }

  keepUntilEnd(hold: Hold, failsWithIt: boolean): void {
    hold.owner = this.root;
    hold.transaction = this;
    this.onEnd(() => hold.leave());
    if (failsWithIt) this.onEnd(this.dependOn(() => hold.signals));
  }

  async outcomeOf(node: TreeNode, call: CallNode | undefined): Promise<Outcome> {
    // A manual savepoint has no frame. The code of the call that began it may be inside it, or only run beside it.
    const manual = this.queue.savepoints.filter((level) => level.isManual && level.call === call);
    const own = isLevel(node) ? node : this.root;
    const levels = [own, this.root, ...manual];
    const isRawUndone = this.link.rawLevels?.watch();
    const [isKept, isCommitted, ...areManualKept] = await Promise.all(
      levels.map(({ ended }) => ended.promise),
    );
    // A released savepoint is undone with the one around it, which has no frame if MikroORM has begun it.
    if (!isKept || !isCommitted || own.isUndone || isRawUndone?.() === true) return 'undone';
    if (!areManualKept.includes(false)) return 'stored';
    const { wording } = this;
    return {
      doubt: `${wording.manual} was open meanwhile and then rolled back. ${wording.useCallback}, which tells its work from that beside it.`,
    };
  }

  /**
   * Fails the transaction when one of the signals aborts, until the returned function is called.
   *
   * A signal aborts if a lock is lost, or a nested call exceeds its own `holdAtMost`. The whole transaction is then rolled back at once,
   * and an interrupted query and later writes reject with `LockLostError`. So does the call when its method ends, unless the method has
   * thrown its own error.
   */
  dependOn(signals: () => readonly AbortSignal[]): () => void {
    const check = (): void => {
      const lost = signals().find(({ aborted }) => aborted);
      if (lost !== undefined) this.fail(lost.reason as Error);
    };
    const heard = signals();
    const checks = (this.checks ??= new Set());
    for (const signal of heard) {
      // Any number of nested calls may borrow one lock, and Node warns of more than ten listeners.
      if (checks.size > 0) setMaxListeners(0, signal);
      signal.addEventListener('abort', check);
    }
    checks.add(check);
    check();
    return () => {
      checks.delete(check);
      for (const signal of heard) signal.removeEventListener('abort', check);
    };
  }

  /** Adds a clean-up for {@link end}, which starts the last one first. With `releasesBeforeRollback`, that precedes the ROLLBACK. */
  onEnd(cleanUp: () => Promise<void> | void): void {
    (this.cleanUps ??= []).push(cleanUp);
  }

  /**
   * Waits for the work that has begun in it, until a pass of the event loop brings no more, or the time is over
   * ({@link MAX_SETTLE_MS}, {@link MAX_QUERY_LOOP_MS}). Returns undefined if no work has begun since the last such wait, and no
   * savepoint is open.
   */
  settle(ttl = 0): Promise<void> | undefined {
    // A locked method may commit the transaction that it was given.
    if (this.hasMembers) for (const call of nodesOf(currentFrame()).filter(isCall)) this.pending.forget(call);
    return this.isSettled && this.queue.top === this.root ? undefined : this.untilSettled(ttl);
  }

  private get hasMembers(): boolean {
    return this.pendingWork?.isEmpty === false;
  }

  private async untilSettled(ttl: number): Promise<void> {
    const { queue } = this;
    const settlingSince = (this.settlingSince ??= performance.now());
    while (this.isOpen && !this.isSettled) {
      this.isSettled = true;
      await nextImmediate();
      if (!this.isOpen) break;
      const hasParts = this.hasMembers || queue.top !== queue.root;
      if (!hasParts) this.stopStreams(queue.root);
      const limit = hasParts || queue.hasWaitingWork ? Math.max(ttl, MAX_SETTLE_MS) : MAX_QUERY_LOOP_MS;
      const left = (this.pendingWork?.lastProgress() ?? settlingSince) + limit - performance.now();
      if (left <= 0) this.failForListener();
      // Without a lock, the commit follows the running queries, and waits for no later ones.
      this.isSettled = left <= 0 || !(hasParts || (this.isUnderLock ? queue.isBusy : queue.hasWaitingWork));
      if (!this.isSettled) await this.nextChange(left);
    }
    if (queue.top !== queue.root) await this.dropSavepoints();
  }

  /** Without this, the call would succeed, and only the log would tell that its listener's writes were refused. */
  private failForListener(): void {
    const listener = this.pendingWork?.listener;
    if (listener === undefined) return;
    const cure =
      'All writes were rolled back. Emit the event after the commit: afterCommit(() => this.events.emit(…))';
    this.fail(
      this.usageError(
        `${listener.label}, an event listener with the same key, was still running, and the commit could not wait any longer. ${cure}`,
      ),
    );
  }

  /**
   * Rolls back the savepoints that are still open after the time for them. Leaves them to {@link abortUnfinishedWork} if one has written, or a
   * statement of the application still runs. A renewal may be due just then.
   */
  private async dropSavepoints(): Promise<void> {
    const { savepoints, running } = this.queue;
    const isWorking = running.some(({ request }) => request.purpose !== 'first');
    if (isWorking || savepoints.some((level) => level.hasWrites)) return;
    if (this.isOpen) this.stack.warnOfOpenSavepoint();
    this.makeOrphans(savepoints);
    for (const level of savepoints) await this.undo(level, this.refusal());
  }

  /**
   * Takes no more work, because the commit follows. A query may still run: see {@link drain}.
   *
   * @throws the transaction must be rolled back instead.
   */
  seal(): void {
    this.checkLocks();
    const { root, top } = this.queue;
    if (root.deferredError !== undefined) this.fail(root.deferredError);
    if (this.hasMembers || top !== root) this.abortUnfinishedWork();
    if (!this.isOpen) throw this.failure ?? this.refusal();
    this.state = 'ending';
    this.queue.dismiss();
  }

  /** @throws it has failed, as by the loss of a lock. */
  checkLocks(): void {
    if (this.checks !== undefined) for (const check of this.checks) check();
    if (this.failure !== undefined) throw this.failure;
  }

  /** Ends the wait for calls and savepoints. Fails the transaction if one of them may have written. */
  private abortUnfinishedWork(): void {
    const { savepoints } = this.queue;
    const call = this.pendingWork?.writer;
    if (call !== undefined || savepoints.some((level) => level.mayHaveWrites)) {
      const what = call?.label ?? 'a nested transaction';
      this.fail(
        this.usageError(
          `the method returned while ${what} was still running, and that work had written and did not end in time. ` +
            `All writes were rolled back. ${UNAWAITED_ADVICE}`,
        ),
      );
    }
    if (this.isOpen) for (const level of savepoints) level.state = 'undone';
  }

  /** Resolves when no query runs any more. */
  async drain(): Promise<void> {
    while (this.queue.isBusy) {
      this.stopStreams(this.root);
      await this.nextChange();
    }
  }

  /** For libraries that commit when a callback resolves: runs the work as that callback. Rejects at once after {@link fail}. */
  async complete<T>(work: () => Promise<T>): Promise<T> {
    try {
      const running = this.enter(work, this.link.begunBy !== 'application');
      await Promise.race([running, this.decided()]);
      await this.settle();
      this.seal();
      return await running;
    } catch (error) {
      this.abandon();
      throw error;
    }
  }

  /** Takes no more work, because its work has failed. The caller sends the rollback. */
  abandon(): void {
    if (this.isOpen || this.isEnding) this.decide('undone');
  }

  /** Ends it at once, unless its commit is under way. */
  fail(cause: Error): void {
    if (!this.isOpen) return;
    this.failure = cause;
    this.decide('undone');
    this.link.abort?.(cause);
  }

  /**
   * Called when the database has committed or rolled back. A link with `releasesBeforeRollback`, such as TypeORM's, has it called before
   * the ROLLBACK is sent. Runs the clean-ups, which release the locks that were taken inside.
   */
  end(isCommitted: boolean): Promise<void> {
    if (this.isOpen || this.isEnding) this.decide(isCommitted ? 'committed' : 'undone');
    return (this.cleaningUp ??= this.cleanUp());
  }

  private cleanUp(): Promise<void> {
    const cleanUps = this.cleanUps?.splice(0).reverse();
    if (cleanUps !== undefined)
      return Promise.all(cleanUps.map(async (each) => each())).then(() => this.tellEnd());
    this.tellEnd();
    return DONE;
  }

  private tellEnd(): void {
    for (let level = this.queue.top; level.enclosing !== undefined; level = level.enclosing)
      level.ended.set(false);
    this.root.ended.set(this.state === 'committed');
  }

  private decide(state: 'committed' | 'undone'): void {
    if (state === 'undone' && this.failure === undefined) this.queue.flush(this.root);
    this.state = state;
    this.root.state = state === 'committed' ? 'kept' : 'undone';
    if (this.queue.top !== this.root) this.makeOrphans(this.queue.savepoints);
    this.root.isForgotten =
      !this.hasLocks && !this.hasOrphans && !(state === 'undone' && this.queue.hasDelayed);
    this.queue.dismiss();
    this.outcomeKnown.set();
    this.wake();
  }

  /** The error of work that comes too late. */
  refusal(): Error {
    const { failure = this.ownEnding?.loss, firstKey: key } = this;
    if (failure instanceof LockLostError) {
      const isRolledBack = this.frame?.joinsAllQueries === true && this.ending.isUndone(this.root);
      const { reason, strategy, remedy } = failure;
      const context = { key: failure.key, strategy, remedy, cause: failure };
      const refusal = new LockLostError(`${reason}. ${LATER_QUERY_REFUSED}`, context);
      return isRolledBack ? rolledBack(refusal) : refusal;
    }
    const end = this.state === 'committed' ? 'has ended' : 'was rolled back';
    const message = `A query or call was refused, because it came too late: the ${this.name} ${end} before it. ${UNAWAITED_ADVICE}.`;
    return failure ?? new LockNotOwnedError(message, { key });
  }

  /** The error for application code that makes a safe commit impossible. */
  usageError(reason: string): LockConfigurationError {
    const { firstKey: key } = this;
    return new LockConfigurationError(`The ${this.name} could not be committed: ${reason}.`, { key });
  }

  /** For messages. */
  get name(): string {
    return this.hasLocks ? `transaction of the lock on "${this.firstKey}"` : 'transaction';
  }

  get wording(): Wording {
    return this.link.source?.wording ?? PLAIN_WORDING;
  }

  /** An unread stream would never end. */
  private stopStreams(level: Level): void {
    for (const { request, stop } of this.queue.running) if (request.level.isInside(level)) stop?.();
  }

  private async nextChange(limit?: number): Promise<void> {
    const timer = limit === undefined ? undefined : setTimeout(() => this.wake(), limit);
    await (this.changed ??= new Latch()).promise;
    clearTimeout(timer);
  }

  /** Makes {@link settle} and {@link drain} check their conditions again. */
  wake(): void {
    this.changed?.set();
    this.changed = undefined;
  }
}

function isLevel(node: TreeNode): node is Level {
  return node.kind === 'transaction';
}

/**
 * How long a commit waits for savepoints, queued queries, and the end of the next nested call, unless the `ttl` is longer. Two
 * un-awaited loops of queries get this time, because one of them always has a query in the queue.
 */
const MAX_SETTLE_MS = 10_000;

/**
 * How long a commit or rollback waits for one un-awaited loop of queries. Later queries run outside, or are refused. The query that is
 * running then still delays the COMMIT: see {@link Transaction.drain}.
 */
const MAX_QUERY_LOOP_MS = 2_000;

/** How long a running query may delay the rollback of a failed transaction, before it is ended by force. */
export const LAST_QUERY_LIMIT_MS = 100;
