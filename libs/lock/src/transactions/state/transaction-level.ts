/**
 * The state of one transaction or savepoint, and what its rollback would do to other code. `ConnectionQueue.noteQuery` records the queries
 * here, and `SavepointStack.rollBack` reads `harmsOthers` and `possiblyWritingReads`. Read `effective` and `merged` first.
 */
import type { Statement } from '../../contracts/data-layer.js';
import type { CallNode, Frame, TreeNode, Wait } from '../../core/call-tree/frames.js';
import { Latch } from '../../utils/promises.js';
import { mayCallAny } from '../../sql/stored-function-lookup.js';
import { namesIn, type SqlFamily } from '../../sql/sql-text-analysis.js';
import { effectOf, mayReadFrom, tablesWrittenBy } from '../../sql/statement-effects.js';
import type { Savepoint } from './savepoint.js';

/**
 * A function that begins a savepoint in the database. `level` is the object that will track the savepoint. The function sends its SQL at
 * once, because the connection is already reserved for it.
 */
export type SavepointMaker = (level: Level) => Promise<Savepoint>;

/**
 * Tracks a transaction, or one savepoint in it.
 *
 * A savepoint has two outer levels, which are usually the same. `parent` is the transaction or savepoint whose code has begun it.
 * `enclosing` is the one around it in the database. They differ if this savepoint had to begin inside an open savepoint of parallel code:
 * see `ConnectionQueue`.
 */
export class Level implements TreeNode {
  readonly kind = 'transaction';
  waits: Set<Wait> | undefined;
  activeAt: number | undefined;
  runningSteps: number | undefined;
  /**
   * The innermost locked call that was holding its locks around the code that began this transaction or savepoint. Undefined if there was
   * no such call, and for a top-level transaction that the application has begun.
   */
  call: CallNode | undefined;
  /**
   * The object that releases or rolls back this savepoint in the database. Undefined for the transaction itself, and until the savepoint
   * has begun.
   */
  savepoint: Savepoint | undefined;
  /** The original `tx` that the database client has made for this savepoint, before the library began to intercept its queries. */
  handle: object | undefined;
  /**
   * The async context in which the savepoint's code runs. Code outside the transaction, such as the callback of a stream, may send a query
   * through the savepoint's `tx`. The library then switches to this context for that query.
   */
  frame: Frame | undefined;
  /** Resolves when this transaction or savepoint ends: to true if it was committed or released, and to false if it was rolled back. */
  readonly ended = new Latch<boolean>();
  state: 'open' | 'kept' | 'undone' = 'open';
  /**
   * Whether the library ignores this transaction, because the application has begun and ended it without any lock. If its code sends
   * another query, that query runs as if outside any transaction, even after a rollback.
   *
   * The flag stays false in two cases, in which further writes must reject:
   * - A savepoint was rolled back while its code was still running ({@link isOrphan}).
   * - The transaction was rolled back, and the library's queue had delayed one of its queries ({@link wasDelayed}).
   */
  isForgotten = false;
  /**
   * Whether this savepoint was rolled back from outside, while its code still runs. In `Promise.all([db.transaction(a), fails()])`, the
   * outer rollback takes a's savepoint along.
   */
  isOrphan = false;
  /** Whether the code in this transaction or savepoint has thrown, and the rollback is waiting for that code's un-awaited queries. */
  isFailing = false;
  /** Whether a request from this transaction or savepoint has had to wait in the queue for the savepoint of other code. */
  wasDelayed = false;
  /**
   * If set, this transaction or savepoint fails with this error instead of being committed or released, even if its code has caught the
   * error. For example, a `save()` has failed after a part of its writes.
   */
  deferredError: Error | undefined;
  /**
   * Queries from outside this savepoint normally wait for its end. This is true once such a query has given up waiting, and has run inside
   * the savepoint. Further outside queries then don't wait.
   *
   * The flag isn't set by a read that a rollback can't harm, or by a request that ran early to end a deadlock.
   */
  hasInterleavedWork = false;
  /**
   * Whether session settings that are made in this savepoint, such as a tenant, end with the savepoint. This is set for a nested
   * transaction that would have had its own connection without the lock: see `tenants/transaction-settings.ts`.
   */
  ownsSettings = false;
  /** The transaction or savepoint whose session settings, such as a tenant, this savepoint inherits. Undefined if that is its parent. */
  settingsFrom: Level | undefined;
  /**
   * Whether a statement in this savepoint may have written rows. A statement that only changes a session setting doesn't set this flag.
   * Always false for the transaction itself.
   */
  hasStored = false;
  /**
   * Whether the code in this transaction or savepoint has written rows, including those of inner savepoints that have ended:
   * - `none`: it has written none.
   * - `undone`: it has written rows, and all of them were rolled back.
   * - `written`: some of its rows were not rolled back.
   */
  rows: 'none' | 'undone' | 'written' = 'none';
  private readonly root: Level;
  /**
   * The code outside this savepoint that a rollback would harm, listed by its transaction or savepoint. That code has written inside this
   * savepoint, or has read rows that were written here.
   */
  private dependents: Set<Level> | undefined;
  /**
   * The tables that were written while this savepoint was the newest. `undefined` in the set stands for an unknown table. Nothing is
   * recorded for the transaction itself.
   */
  private tables: Set<string | undefined> | undefined;
  /**
   * The SELECTs that ran inside this savepoint, grouped by the transaction or savepoint whose code sent them. `SELECT create_order()` may
   * have written, so a rollback must check which functions they call. Only the names in each SELECT are kept for that ({@link namesIn}).
   *
   * Without a lock, only SELECTs from outside the savepoint are recorded. Nothing is recorded for the transaction itself.
   */
  private reads: Map<Level, Set<string>> | undefined;

  /**
   * Creates the state of a savepoint, or of the transaction itself if there is no `parent`.
   *
   * @param isManual - whether the savepoint was begun without a callback, as by `startTransaction()`. The async context then can't show
   *   which code runs inside the savepoint.
   */
  constructor(
    readonly parent?: Level,
    readonly enclosing?: Level,
    readonly isManual = false,
  ) {
    this.root = parent?.root ?? this;
  }

  get isOver(): boolean {
    return this.root.isForgotten || (this.root.state === 'kept' && !this.isUndone);
  }

  get hasFailed(): boolean {
    return this.isUndone;
  }

  get isUndone(): boolean {
    return this.state === 'undone' || this.parent?.isUndone === true;
  }

  /**
   * Whether the library has let the code of this transaction or savepoint run on after a rollback. That code's later writes must reject, or
   * only a part of its work would be stored. There are two causes:
   * - The savepoint was rolled back from outside, and its code doesn't know ({@link isOrphan}).
   * - The library's queue has delayed queries that would otherwise have run before the rollback.
   */
  get isCutOff(): boolean {
    return this.isOrphan || (this.wasDelayed && this.isUndone) || this.parent?.isCutOff === true;
  }

  /**
   * The savepoint or transaction in which a query runs, if this savepoint's code sends it now. That is this savepoint while it is open, and
   * afterwards the nearest open one around it.
   */
  get effective(): Level {
    return this.parent === undefined || (this.state === 'open' && !this.isUndone)
      ? this
      : this.parent.effective;
  }

  /**
   * The savepoint or transaction whose rollback would undo this savepoint's work. That is this savepoint, or after its RELEASE the one
   * around it.
   */
  get merged(): Level {
    return this.state === 'kept' && this.enclosing !== undefined ? this.enclosing.merged : this;
  }

  /**
   * Called when the library rejects a query. Makes this transaction or savepoint fail at its end with the same error, and returns the
   * error. Otherwise code that catches the error would commit without the rejected work.
   */
  refuse(refusal: Error): Error {
    this.effective.deferredError ??= refusal;
    return refusal;
  }

  /** Whether a write has run while this savepoint was the newest. Always false for the transaction itself. */
  get hasWrites(): boolean {
    return this.tables !== undefined;
  }

  /**
   * Whether a statement has run in this savepoint that may have written, perhaps through a function. Always false for the transaction
   * itself.
   */
  get mayHaveWrites(): boolean {
    return this.hasWrites || [...(this.reads?.values() ?? [])].some((queries) => queries.size > 0);
  }

  /**
   * The SELECTs that may have written through a function, as `SELECT create_order()` does, and whose rollback could harm code outside this
   * savepoint. They are checked when the savepoint is rolled back. There are two kinds:
   * - A SELECT of outside code that ran inside this savepoint. That code would lose its write.
   * - A SELECT of the savepoint's own code. Outside code may have read what it wrote.
   *
   * The second kind is left out for a savepoint without a callback, as from `startTransaction()`. The library can't tell which code belongs
   * to such a savepoint.
   */
  get possiblyWritingReads(): readonly string[] {
    const all = [...(this.reads ?? [])];
    const interleaved = all.filter(([reader]) => !reader.isUndone);
    return (this.isManual || interleaved.length === 0 ? interleaved : all).flatMap(([, queries]) => [
      ...queries,
    ]);
  }

  /**
   * Whether rolling back this savepoint would undo queries that code outside the savepoint has sent while it was open, or rows that such
   * code has read. That code would go on as if its work had succeeded.
   *
   * This can miss such queries if the savepoint has no callback. For example, the rollback of Kysely's `savepoint()` undoes every query
   * since the savepoint, whichever part of the method has sent it.
   */
  get harmsOthers(): boolean {
    return [...(this.dependents ?? [])].some((level) => !level.isUndone);
  }

  isInside(other: Level): boolean {
    return this === other || this.parent?.isInside(other) === true;
  }

  noteWrite(by: Level, statement: Statement, family: SqlFamily = 'postgres'): void {
    for (const table of tablesWrittenBy(statement)) {
      (this.tables ??= new Set()).add(table);
      this.hasStored ||= table !== undefined || effectOf(statement, family) !== 'none';
    }
    this.noteDependent(by);
  }

  noteRead(by: Level, statement: Statement, family?: SqlFamily): void {
    const queries = this.queriesOf(by);
    if (typeof statement === 'string' && mayCallAny(statement)) queries.add(namesIn(statement, family));
  }

  private queriesOf(reader: Level): Set<string> {
    const queries = this.reads?.get(reader) ?? new Set<string>();
    (this.reads ??= new Map()).set(reader, queries);
    return queries;
  }

  noteDependent(level: Level): void {
    (this.dependents ??= new Set()).add(level);
  }

  /**
   * Whether a statement may read a table that was written in this savepoint.
   *
   * The library sees only the tables that a query's SQL names. So a parallel branch can read what a trigger has written in this savepoint,
   * although that may yet be rolled back.
   */
  showsWritesTo(statement: Statement): boolean {
    return [...(this.tables ?? [])].some((table) => table === undefined || mayReadFrom(statement, table));
  }

  /** Called when the savepoint was released. From then on, its work belongs to the savepoint or transaction around it. */
  keep(): void {
    this.state = 'kept';
    this.parent?.noteRows(this.rows);
    // Passes `deferredError` outwards. The error may have been set while the RELEASE was on its way, too late to fail this savepoint, so
    // the savepoint or transaction around it must fail instead.
    if (this.enclosing !== undefined) this.enclosing.deferredError ??= this.deferredError;
    this.mergeIntoEnclosing();
  }

  /** Marks the savepoint as rolled back. Called as soon as its rollback begins. */
  undo(): void {
    this.state = 'undone';
    if (this.rows !== 'none') this.parent?.noteRows('undone');
  }

  private noteRows(rows: Level['rows']): void {
    if (this.rows !== 'written' && rows !== 'none') this.rows = rows;
  }

  /**
   * Called when this savepoint is released. Hands the records of its writes and reads to the savepoint around it, whose rollback would now
   * undo that work. If only the transaction is around it, the records are dropped, because only savepoints need them.
   */
  mergeIntoEnclosing(): void {
    const { enclosing, tables = [], dependents = [], reads = [] } = this;
    this.tables = this.dependents = this.reads = undefined;
    this.hasInterleavedWork = false;
    if (enclosing?.parent === undefined) return;
    enclosing.hasStored ||= this.hasStored;
    for (const table of tables) (enclosing.tables ??= new Set()).add(table);
    for (const level of dependents) if (!level.isUndone) enclosing.noteDependent(level.effective);
    for (const [reader, queries] of reads) {
      if (reader.isUndone) continue;
      const ofEnclosing = enclosing.queriesOf(reader.effective);
      for (const query of queries) ofEnclosing.add(query);
    }
  }
}
