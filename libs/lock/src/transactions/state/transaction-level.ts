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

/** A function that begins the database savepoint for a new `Level` object. The caller already has the connection. */
export type SavepointMaker = (level: Level) => Promise<Savepoint>;

/**
 * A transaction, or a savepoint in it.
 *
 * `parent` is the level whose code has begun this one. `enclosing` is the level that had the connection at that time, and so the level
 * around this one in the database. The two differ if this savepoint was interleaved into that of other code: see `ConnectionQueue`.
 */
export class Level implements TreeNode {
  readonly kind = 'transaction';
  waits: Set<Wait> | undefined;
  activeAt: number | undefined;
  runningSteps: number | undefined;
  /**
   * The innermost locked call around the code that has begun this transaction or savepoint. Undefined for a transaction that the
   * application has begun.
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
   * The async context of the savepoint's own code. A query may use the savepoint's `tx` from an async context outside the transaction, as
   * in the callback of a stream. That query then runs in this context.
   */
  frame: Frame | undefined;
  /** Resolves when this transaction or savepoint ends: to true if it was committed or released, and to false if it was rolled back. */
  readonly ended = new Latch<boolean>();
  state: 'open' | 'kept' | 'undone' = 'open';
  /**
   * Whether this is a transaction of the application that has ended without ever having a lock. Work that its code sends afterwards then
   * runs as if outside any transaction, even after a rollback. The flag stays false if the library has cut code off: if a savepoint {@link
   * isOrphan}, or if the transaction was rolled back after some code {@link wasDelayed}.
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
   * Whether a request of other code has waited out its delay and run in this savepoint. Later queries of other code then needn't wait. A
   * harmless read doesn't set the flag, and neither does a request that was admitted early to end a deadlock.
   */
  hasInterleavedWork = false;
  /**
   * Whether the settings made in this savepoint, such as a tenant, end with it. They do if the savepoint would be a transaction on a
   * connection of its own without the lock: see `tenants/transaction-settings.ts`.
   */
  ownsSettings = false;
  /** The transaction or savepoint whose session settings, such as a tenant, this savepoint inherits. Undefined if that is its parent. */
  settingsFrom: Level | undefined;
  /** Whether a write in this savepoint has done more than change a session setting. Always false for the transaction itself. */
  hasStored = false;
  /**
   * What has become of the rows that the code in this transaction or savepoint has written, also in inner savepoints that have ended.
   * `undone` means that rows were written, and all of them were rolled back.
   */
  rows: 'none' | 'undone' | 'written' = 'none';
  private readonly root: Level;
  /**
   * The transaction and savepoints whose code a rollback of this savepoint would harm: it would undo their writes, or rows that they have
   * read.
   */
  private dependents: Set<Level> | undefined;
  /**
   * The tables that were written while this savepoint was the newest. `undefined` in the set stands for an unknown table. Nothing is
   * recorded for the transaction itself.
   */
  private tables: Set<string | undefined> | undefined;
  /**
   * The reads that ran while this savepoint was the newest, by the transaction or savepoint whose code sent them. Of a read that may call a
   * function, the names in its text are kept ({@link namesIn}), to find out later whether it wrote. Without locks, only the reads of other
   * code are recorded. Nothing is recorded for the transaction itself.
   */
  private reads: Map<Level, Set<string>> | undefined;

  /**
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
   * Whether the library is the reason that the code in this transaction or savepoint may still send queries after a rollback. Either the
   * code doesn't know of the rollback ({@link isOrphan}), or the queue has delayed its queries, which would otherwise have run before the
   * rollback.
   */
  get isCutOff(): boolean {
    return this.isOrphan || (this.wasDelayed && this.isUndone) || this.parent?.isCutOff === true;
  }

  /**
   * Where the queries of this savepoint's code run: in this savepoint while it is open, and afterwards in the nearest open savepoint or
   * transaction around it.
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
   * The SELECTs that make a rollback of this savepoint harm other code, if they have called a function that writes. If other code has run
   * `SELECT create_order()` inside this savepoint, that code would lose its write. And the savepoint's own `SELECT create_order()` may have
   * changed what other code has read meanwhile.
   *
   * In a savepoint without a callback, as from `startTransaction()`, the savepoint's own SELECTs don't count, because the rest of its
   * method looks like other code. So a method may call such a function through a query runner, read through a repository, and roll the
   * runner back. That goes unnoticed even if the repository has seen the function's write.
   */
  get possiblyWritingReads(): readonly string[] {
    const all = [...(this.reads ?? [])];
    const interleaved = all.filter(([reader]) => !reader.isUndone);
    return (this.isManual || interleaved.length === 0 ? interleaved : all).flatMap(([, queries]) => [
      ...queries,
    ]);
  }

  /**
   * Whether a rollback of this savepoint undoes the work of other code, which would go on as if its work had succeeded.
   *
   * A savepoint without a callback protects other code less. A rollback of Kysely's `savepoint()` undoes every query since the savepoint,
   * whichever part of the method sent it.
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

  /** Called when the savepoint's rollback begins. */
  undo(): void {
    this.state = 'undone';
    if (this.rows !== 'none') this.parent?.noteRows('undone');
  }

  private noteRows(rows: Level['rows']): void {
    if (this.rows !== 'written' && rows !== 'none') this.rows = rows;
  }

  /**
   * Moves the records of this savepoint's writes and reads to the savepoint around it. Drops them if there is none, because nothing is
   * recorded for the transaction itself.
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
