/**
 * The state of one transaction or savepoint, and what its rollback would do to other code. `ConnectionQueue.noteQuery` records the
 * queries here, and `SavepointStack.rollBack` asks `harmsOthers` and `doubtfulReads`. Read `living` and `merged` first.
 */
import type { Statement } from '../../contracts/data-layer.js';
import type { CallNode, Frame, TreeNode, Wait } from '../../core/call-tree/frames.js';
import { Latch } from '../../utils/promises.js';
import { mayCallAny } from '../../sql/functions.js';
import { namesIn, type SqlFamily } from '../../sql/statements.js';
import { effectOf, mayReadFrom, tablesWrittenBy } from '../../sql/statement-effects.js';
import type { Savepoint } from './savepoint.js';

/** Begins the savepoint of a level. Its caller has the connection. */
export type SavepointMaker = (level: Level) => Promise<Savepoint>;

/**
 * A transaction, or a savepoint in it. Its `parent` is the level whose code began it. Its `host` is the level that had the
 * connection then, and so the one around it in the database. They differ for a guest: see `ConnectionQueue`.
 */
export class Level implements TreeNode {
  readonly kind = 'transaction';
  waits: Set<Wait> | undefined;
  activeAt: number | undefined;
  runningSteps: number | undefined;
  /** The innermost call that held locks around its begin. Undefined for the root of an application's transaction. */
  call: CallNode | undefined;
  /** Undefined for the transaction itself, and until the savepoint has begun. */
  savepoint: Savepoint | undefined;
  /** The `tx` that the client has made for this savepoint, before it is routed. */
  handle: object | undefined;
  /** The place of the savepoint's own work. A query through its handle runs there, if it comes from an async context without the transaction. */
  frame: Frame | undefined;
  /** Resolves to whether it was released or committed. */
  readonly ended = new Latch<boolean>();
  state: 'open' | 'kept' | 'undone' = 'open';
  /**
   * Set on an application's transaction that has ended without locks. Later code runs as if outside, even after a rollback. It stays
   * false if a level `isOrphan`, or after a rollback if one `wasDelayed`.
   */
  isForgotten = false;
  /**
   * Whether this savepoint was rolled back from outside, while its code still runs. In `Promise.all([db.transaction(a), fails()])`, the
   * outer rollback takes a's savepoint along.
   */
  isOrphan = false;
  /** Whether its code has thrown, and its rollback waits for un-awaited queries. */
  isFailing = false;
  /** Whether its code has waited for the savepoint of other code. */
  wasDelayed = false;
  /**
   * Why it must not be released or committed, even if its code catches the error.
   * For example, a `save()` has failed after a part of its writes.
   */
  deferredError: Error | undefined;
  /**
   * Whether a guest has entered it after waiting out its patience, so that later queries needn't wait. A harmless read doesn't set it,
   * nor does a guest that was let in to end a cycle of waits.
   */
  hasInterleavedWork = false;
  /** Whether this savepoint would be a transaction of its own without the lock: see `tenants/transaction-settings.ts`. */
  ownsSettings = false;
  /** The level whose settings it begins with, unless that is its parent. */
  settingsFrom: Level | undefined;
  /** Whether one of its writes has done more than change a setting. Always false for the root. */
  hasStored = false;
  /** What has become of the rows that its code has written, also in savepoints that have ended. `undone` means that none is left. */
  rows: 'none' | 'undone' | 'written' = 'none';
  private readonly root: Level;
  /** The levels whose work its rollback would undo or make wrong. */
  private dependents: Set<Level> | undefined;
  /** The tables that were written while this savepoint had the connection. Undefined stands for unknown ones. The root records none. */
  private tables: Set<string | undefined> | undefined;
  /**
   * The levels that have read while this savepoint had the connection, each with the {@link namesIn} its queries that may call a
   * function. Without locks, only guests are recorded. The root records none.
   */
  private reads: Map<Level, Set<string>> | undefined;

  /** @param isManual - whether it was begun by `startTransaction()`, so that its code has no frame of its own */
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

  /** Whether its work may go on after a rollback without knowing of it, or only because the library has delayed it. */
  get isCutOff(): boolean {
    return this.isOrphan || (this.wasDelayed && this.isUndone) || this.parent?.isCutOff === true;
  }

  /** The level in which the queries of its code run now: itself while it is open, else the nearest open parent. */
  get effective(): Level {
    return this.parent === undefined || (this.state === 'open' && !this.isUndone)
      ? this
      : this.parent.effective;
  }

  /** The level whose rollback would undo what was done in this one. */
  get merged(): Level {
    return this.state === 'kept' && this.enclosing !== undefined ? this.enclosing.merged : this;
  }

  /** Makes this level fail at its end with a refusal, because code that catches the error would go on without the refused work. */
  refuse(refusal: Error): Error {
    this.effective.deferredError ??= refusal;
    return refusal;
  }

  /** Always false for the root. */
  get hasWrites(): boolean {
    return this.tables !== undefined;
  }

  /** Whether a statement has run in this savepoint that may have written, perhaps through a function. Always false for the root. */
  get mayHaveWrites(): boolean {
    return this.hasWrites || [...(this.reads?.values() ?? [])].some((queries) => queries.size > 0);
  }

  /**
   * The reads that make its rollback harm other work, if they have called a function that writes. A guest's would lose that write.
   * Its own may have changed what a guest has read.
   *
   * A manual savepoint's own reads don't count, because the rest of its code looks like a guest. A method may call such a function
   * through a query runner, read through a repository, and roll the runner back. That goes unnoticed even if the repository has seen
   * the function's write.
   */
  get doubtfulReads(): readonly string[] {
    const all = [...(this.reads ?? [])];
    const ofGuests = all.filter(([reader]) => !reader.isUndone);
    return (this.isManual || ofGuests.length === 0 ? ofGuests : all).flatMap(([, queries]) => [...queries]);
  }

  /**
   * Whether its rollback harms work that goes on as if it had succeeded.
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
   * Whether a read can see what was written here.
   *
   * The library sees only the tables that a query's SQL names. So a parallel branch can read what a trigger has written in this savepoint,
   * although that may yet be rolled back.
   */
  showsWritesTo(statement: Statement): boolean {
    return [...(this.tables ?? [])].some((table) => table === undefined || mayReadFrom(statement, table));
  }

  /** The savepoint was released, so its work is part of its host. */
  keep(): void {
    this.state = 'kept';
    this.parent?.noteRows(this.rows);
    // A flaw that came while the RELEASE was on its way.
    if (this.enclosing !== undefined) this.enclosing.deferredError ??= this.deferredError;
    this.passOn();
  }

  /** The savepoint is being rolled back. */
  undo(): void {
    this.state = 'undone';
    if (this.rows !== 'none') this.parent?.noteRows('undone');
  }

  private noteRows(rows: Level['rows']): void {
    if (this.rows !== 'written' && rows !== 'none') this.rows = rows;
  }

  /** Moves its written tables, its reads and its dependents to its host. Drops them if that is the root. */
  passOn(): void {
    const { enclosing, tables = [], dependents = [], reads = [] } = this;
    this.tables = this.dependents = this.reads = undefined;
    this.hasInterleavedWork = false;
    if (enclosing?.parent === undefined) return;
    enclosing.hasStored ||= this.hasStored;
    for (const table of tables) (enclosing.tables ??= new Set()).add(table);
    for (const level of dependents) if (!level.isUndone) enclosing.noteDependent(level.effective);
    for (const [reader, queries] of reads) {
      if (reader.isUndone) continue;
      const ofHost = enclosing.queriesOf(reader.effective);
      for (const query of queries) ofHost.add(query);
    }
  }
}
