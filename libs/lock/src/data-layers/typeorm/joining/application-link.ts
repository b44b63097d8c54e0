import { isRead, plainEndOf, tableWrittenBy } from '../../../sql/statements.js';
import type { CallNode } from '../../../core/tree/frames.js';
import { listenToCommands, type PgProtocol } from '../drivers/pg-commands.js';
import { ASK_ISOLATION, keepsSnapshot, warnOfSnapshot, warnOnce } from '../../../transactions/reports.js';
import { RunnerLink } from './runner-link.js';
import { Snapshot } from '../../../transactions/snapshot.js';
import { librariesOf } from './manager-contexts.js';
import { sourceOf, type Runner, type Source } from '../private-members.js';

/** The answer of each data source to {@link ASK_ISOLATION}. */
const defaultIsolations = new WeakMap<Source, unknown>();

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
  /** For each open savepoint that the runner's depth counts: the number of savepoints below it. */
  private readonly counted: number[] = [];
  private isCounting = true;
  private hasSavepoints = false;
  /** Whether PostgreSQL rolls it back at its COMMIT, without an error. A guess by the last query, until the COMMIT is answered. */
  private isAborted = false;
  private isEndedByApplication = false;
  private rollingBack: Promise<unknown> | undefined;

  /** @param sendNatively - TypeORM's own `query` of the runner */
  constructor(
    readonly runner: Runner,
    private readonly isolation: string | undefined,
    private readonly sendNatively: Runner['query'],
  ) {
    super(sourceOf(runner));
  }

  /** Whether the tree decides on the query that the running code sends through the runner. */
  get isInCharge(): boolean {
    const isShared = this.transaction.hasLocks || this.hasSavepoints;
    return isShared && (!this.isEndedByApplication || this.transaction.frame !== undefined);
  }

  override get depth(): number {
    return super.depth + this.runner.transactionDepth - 1 - this.counted.length;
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
    if (!this.isInCharge) return this.isEndedByApplication ? send(sql) : this.guarded(sql, send);
    return this.query(sql, send, async () => {
      await this.rollingBack;
      return send(sql);
    });
  }

  /** The keys of the running calls that took their locks after the begin. */
  get laterKeys(): readonly string[] {
    return this.snapshot.laterHolders.flatMap(({ holds }) => holds.map(({ granted }) => granted.key));
  }

  /** A query of its code runs on another connection. */
  noteOutside(sql: string): void {
    if (this.family === 'mysql' && !isRead(sql)) this.snapshot.noteWriteOutside();
  }

  /** Runs the callback of `transaction()`. */
  async run(work: () => Promise<unknown>): Promise<unknown> {
    const libraries = librariesOf(this.source);
    const isShown = (): boolean => libraries.some((library) => library.manager() === this.runner.manager);
    const before = libraries.map((library) => library.manager());
    let hasContext = false;
    if (libraries.length > 0) this.isSuspended = () => hasContext && !isShown();
    try {
      const running = this.transaction.enter(work);
      hasContext = libraries.some((library, index) => library.manager() !== before[index]);
      return await running;
    } finally {
      this.isSuspended = undefined;
      // TypeORM would end an un-awaited savepoint instead of the transaction.
      this.runner.transactionDepth -= this.counted.splice(0).length;
      this.isCounting = false;
    }
  }

  /** Until it has a lock, its savepoints have TypeORM's names and depths, which subscribers and query runners rely on. */
  nextSavepoint(): string | undefined {
    this.hasSavepoints = true;
    if (this.transaction.hasLocks || !this.isCounting) return undefined;
    this.counted.push(this.transaction.openSavepoints);
    this.runner.transactionDepth += 1;
    return `typeorm_${this.runner.transactionDepth - 1}`;
  }

  savepointEnded(): void {
    if (this.counted.at(-1) !== this.transaction.openSavepoints) return;
    this.counted.pop();
    this.runner.transactionDepth = Math.max(1, this.runner.transactionDepth - 1);
  }

  async noteNewLock(label: string, key: string): Promise<void> {
    const { source, family, snapshot } = this;
    const { isTaken } = snapshot;
    // A lock in the database takes the snapshot: PostgreSQL before its wait, MariaDB after it.
    snapshot.isTaken ||= this.guard !== undefined;
    if (!(family === 'mysql' ? isTaken : snapshot.isTaken)) return;
    if (this.isolation === undefined && !defaultIsolations.has(source)) {
      await this.transaction
        .sendFirst(async () => defaultIsolations.set(source, await this.send(ASK_ISOLATION[family])))
        .catch(() => undefined);
    }
    if (!keepsSnapshot(this.isolation ?? defaultIsolations.get(source), family)) return;
    warnOfSnapshot(source, label);
    // PostgreSQL itself refuses to change a row that is newer than the snapshot.
    if (family === 'mysql') await snapshot.noteLateLock(key);
  }

  abort(): void {
    this.rollingBack = this.undo().catch(() => undefined);
  }

  /** The runner goes back to the pool. */
  async released(): Promise<void> {
    if (this.isEndedByApplication) return;
    if (!this.transaction.hasLocks) return this.transaction.end(false);
    await this.rollBack().catch(() => undefined);
  }

  protected sendNow(sql: string): Promise<unknown> {
    return this.sendNatively.call(this.runner, sql);
  }

  protected override async guarded<T>(sql: string, send: (sql: string) => Promise<T>): Promise<T> {
    const admitted = this.snapshot.admit(sql);
    this.snapshot.isTaken ||= this.family === 'postgres' && /\b(?:INSERT|UPDATE|DELETE)\b/i.test(sql);
    const isLocked = this.transaction.hasLocks && this.laterHolder !== undefined;
    const table = isLocked ? tableWrittenBy(sql) : undefined;
    if (table !== undefined) this.noteLockedWrite(table);
    try {
      const answer = await super.guarded(admitted, send);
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
    if (this.isInCharge) await transaction.settle();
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
    return listenToCommands(client as PgProtocol, (tag) => {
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
    warnOnce(
      this.source,
      `${holder.label} uses a transaction that was begun by hand before its lock, and may release the lock before the commit. ` +
        'Pass the query runner or its manager as an argument of the locked method, use dataSource.transaction(), or take the lock first.',
    );
  }
}
