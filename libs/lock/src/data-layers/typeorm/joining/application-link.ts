import type { Readable } from 'node:stream';
import type { CallNode } from '../../../core/tree/frames.js';
import { isRead, plainEndOf, tableWrittenBy } from '../../../sql/statements.js';
import { carriers } from '../../../transactions/carriers.js';
import type { Link } from '../../../transactions/link.js';
import { ASK_ISOLATION, keepsSnapshot, warnOfSnapshot } from '../../../transactions/isolation.js';
import { Snapshot } from '../../../transactions/snapshot.js';
import { isJoined, type DataSourceRecord } from '../data-source-record.js';
import { listenToCommands } from '../drivers/pg.js';
import { depthOf, setDepth, type Runner } from '../private-members.js';
import { managerContextsOf } from './manager-contexts.js';
import { isRunnerLink, RunnerLink } from './runner-link.js';

/**
 * A TypeORM transaction that the application began. It keeps the locks that are taken inside it until its end, and
 * transactional calls run in savepoints on its connection.
 */
export class ApplicationLink extends RunnerLink {
  readonly begunBy = 'application';
  override readonly snapshot: Snapshot = new Snapshot(this.transaction, true);
  /** The tables that locked calls have written in it, and under which keys. */
  readonly lockedTables = new Map<string, Set<string>>();
  isSuspended: (() => boolean) | undefined;
  /** One entry per open savepoint that TypeORM's depth includes: the number of savepoints that were open before it. */
  private readonly counted: number[] = [];
  /** False once the callback of `transaction()` has ended. */
  private isCounting = true;
  private hasSavepoints = false;
  /** Whether PostgreSQL rolls it back at its COMMIT, without an error. A guess by the last query, until the COMMIT is answered. */
  private isAborted = false;
  private isEndedByApplication = false;
  private rollingBack: Promise<unknown> | undefined;

  /** @param sendNatively - TypeORM's own `query` of the runner */
  constructor(
    source: DataSourceRecord,
    readonly runner: Runner,
    private readonly isolation: string | undefined,
    private readonly sendNatively: Runner['query'],
  ) {
    super(source);
  }

  /** Whether a query of the running code waits for the connection, and follows the rules for late work. Else it is sent as it comes. */
  get usesQueue(): boolean {
    const isShared = this.transaction.hasLocks || this.hasSavepoints;
    return isShared && (!this.isEndedByApplication || this.transaction.frame !== undefined);
  }

  override get depth(): number {
    return super.depth + depthOf(this.runner) - 1 - this.counted.length;
  }

  connect(): Promise<unknown> {
    return this.runner.connect();
  }

  /** Takes each query of the runner. */
  receive(sql: string, send: (sql: string) => Promise<unknown>): Promise<unknown> {
    const end = plainEndOf(sql, this.family);
    if (end !== undefined && this.transaction.frame?.joinsAllQueries !== true)
      return end === 'COMMIT' ? this.commit() : this.rollBack();
    if (this.transaction.isOpen && this.transaction.frame === undefined) this.warnOfUnseenCall();
    if (!this.usesQueue) return this.isEndedByApplication ? send(sql) : this.gate.sendNow(sql, send);
    return this.query(sql, send, async () => {
      await this.rollingBack;
      return send(sql);
    });
  }

  /** Takes each stream of the runner. */
  receiveStream(sql: string, open: (sql: string) => Promise<Readable>): Promise<Readable> {
    // A query inside the loop over a queued stream waits for ever, unless a guard ends that. Without the queue, the drivers can run
    // it if the stream is short.
    if (this.guard !== undefined && this.usesQueue) return this.gate.stream(sql, open, () => open(sql));
    return new Promise((resolve) => resolve(open(this.gate.admit(sql))));
  }

  /** The keys of the running calls that took their locks after the begin. */
  get laterKeys(): readonly string[] {
    return this.snapshot.laterHolders.flatMap(({ holds }) => holds.map(({ granted }) => granted.key));
  }

  /** Called when its code sends a query on another connection. */
  noteOutside(sql: string): void {
    if (this.family === 'mysql' && !isRead(sql)) this.snapshot.noteWriteOutside();
  }

  /** Runs the callback of `transaction()`. */
  async run(work: () => Promise<unknown>): Promise<unknown> {
    const contexts = managerContextsOf(this.source);
    const before = contexts.map((context) => context.manager());
    // A library that has begun this transaction changes its context in the callback. It is suspended if that shows another manager.
    let isOfLibrary = false;
    if (contexts.length > 0)
      this.isSuspended = () =>
        isOfLibrary && contexts.every((context) => context.manager() !== this.runner.manager);
    try {
      const running = this.transaction.enter(work);
      isOfLibrary = contexts.some((context, index) => context.manager() !== before[index]);
      return await running;
    } finally {
      this.isSuspended = undefined;
      // With an un-awaited savepoint in its depth, TypeORM would end that instead of the transaction.
      setDepth(this.runner, depthOf(this.runner) - this.counted.splice(0).length);
      this.isCounting = false;
    }
  }

  /** Until it has a lock, its savepoints have TypeORM's names and depths, which subscribers and query runners rely on. */
  nextSavepoint(): string | undefined {
    this.hasSavepoints = true;
    if (this.transaction.hasLocks || !this.isCounting) return undefined;
    this.counted.push(this.transaction.openSavepoints);
    const depth = depthOf(this.runner);
    setDepth(this.runner, depth + 1);
    return `typeorm_${depth}`;
  }

  savepointEnded(): void {
    if (this.counted.at(-1) !== this.transaction.openSavepoints) return;
    this.counted.pop();
    setDepth(this.runner, Math.max(1, depthOf(this.runner) - 1));
  }

  async noteNewLock(label: string, key: string): Promise<void> {
    const { source, family, snapshot } = this;
    const { isTaken } = snapshot;
    // A lock in the database takes the snapshot: PostgreSQL before its wait, MariaDB after it.
    snapshot.isTaken ||= this.guard !== undefined;
    if (!(family === 'mysql' ? isTaken : snapshot.isTaken)) return;
    if (this.isolation === undefined && source.defaultIsolation === undefined) {
      await this.transaction
        .sendFirst(async () => (source.defaultIsolation = await this.send(ASK_ISOLATION[family])))
        .catch(() => undefined);
    }
    if (!keepsSnapshot(this.isolation ?? source.defaultIsolation, family)) return;
    warnOfSnapshot(source, label);
    // PostgreSQL itself refuses to change a row that is newer than the snapshot.
    if (family === 'mysql') await snapshot.noteLateLock(key);
  }

  abort(): void {
    this.rollingBack = this.undo().catch(() => undefined);
  }

  /** Called when the runner goes back to the pool. */
  async released(): Promise<void> {
    if (this.isEndedByApplication) return;
    if (!this.transaction.hasLocks) return this.transaction.end(false);
    await this.rollBack().catch(() => undefined);
  }

  protected sendNow(sql: string): Promise<unknown> {
    return this.sendNatively.call(this.runner, sql);
  }

  override async watch<T>(sql: string, send: () => Promise<T>): Promise<T> {
    this.snapshot.isTaken ||= this.family === 'postgres' && /\b(?:INSERT|UPDATE|DELETE)\b/i.test(sql);
    const isLocked = this.transaction.hasLocks && this.laterHolder !== undefined;
    const table = isLocked ? tableWrittenBy(sql) : undefined;
    if (table !== undefined) this.noteLockedWrite(table);
    try {
      const answer = await super.watch(sql, send);
      this.isAborted = false;
      return answer;
    } catch (error) {
      this.isAborted =
        this.family === 'postgres' && typeof error === 'object' && error !== null && 'severity' in error;
      throw error;
    }
  }

  private noteLockedWrite(table: string): void {
    const keys = this.lockedTables.get(table) ?? new Set<string>();
    for (const key of this.laterKeys) keys.add(key);
    this.lockedTables.set(table, keys);
  }

  /** TypeORM ignores the level of a nested transaction. A locked method that asks for a stricter one must learn of that. */
  protected override checkIsolation(isolation: unknown): void {
    if (this.transaction.frame?.joinsAllQueries === true && isolation !== this.isolation)
      super.checkIsolation(isolation);
  }

  private async commit(): Promise<unknown> {
    const { transaction } = this;
    if (this.isEndedByApplication) return this.sendNow('COMMIT');
    if (this.usesQueue) await transaction.settle();
    transaction.seal();
    let isCommitted = false;
    let stopListening: (() => void) | undefined;
    try {
      await transaction.drain();
      await this.guard?.leave();
      if (this.family === 'postgres') stopListening = await this.listenToCommit();
      this.isEndedByApplication = true;
      const answer = await this.sendNow('COMMIT');
      isCommitted = !this.isAborted;
      return answer;
    } finally {
      stopListening?.();
      await transaction.end(isCommitted);
    }
  }

  /** TypeORM doesn't pass on what the server has answered to a COMMIT. */
  private async listenToCommit(): Promise<(() => void) | undefined> {
    // The COMMIT itself tells why there is no connection.
    const client = await this.connect().catch(() => ({}));
    return listenToCommands(client, (tag) => {
      if (tag === 'COMMIT' || tag === 'ROLLBACK') this.isAborted = tag === 'ROLLBACK';
    });
  }

  private rollBack(): Promise<unknown> {
    if (this.isEndedByApplication) return this.sendNow('ROLLBACK');
    this.isEndedByApplication = true;
    this.transaction.abandon();
    return this.rollingBack ?? this.undo();
  }

  private async undo(): Promise<unknown> {
    // Nothing of it can be committed any more, so its locks needn't wait for the answer.
    const released = this.transaction.end(false);
    try {
      await (this.guard?.stop() ?? this.transaction.drain());
      await this.guard?.leave().catch(() => undefined);
      return await this.sendNow('ROLLBACK');
    } finally {
      await released;
    }
  }

  /** The running call, if it took its lock after the begin. */
  private get laterHolder(): CallNode | undefined {
    return this.snapshot.laterHolders[0];
  }

  private warnOfUnseenCall(): void {
    const holder = this.laterHolder;
    if (holder === undefined) return;
    this.source.warnOnce(
      `${holder.label} uses a transaction that was begun by hand before its lock, and may release the lock before the commit. ` +
        'Pass the query runner or its manager as an argument of the locked method, use dataSource.transaction(), or take the lock first.',
    );
  }
}

export function isApplicationLink(link: Link): link is ApplicationLink {
  return isRunnerLink(link) && link.begunBy === 'application';
}

/** The link of the transaction that the application has begun on this very runner. */
export function applicationLinkOf(runner: Runner | undefined): ApplicationLink | undefined {
  const link = runner === undefined || isJoined(runner) ? undefined : carriers.get(runner)?.transaction.link;
  return link !== undefined && isApplicationLink(link) ? link : undefined;
}
