import { changesMoreThanSettings, changesSettings } from '../../../sql/connection-settings.js';
import { mayCall, mayCallAny } from '../../../sql/stored-function-lookup.js';
import {
  functionsCalledBy,
  isRead,
  isSavepointStatement,
  mayRead,
  namesIn,
  tableWrittenBy,
  type SqlFamily,
} from '../../../sql/sql-text-analysis.js';

/**
 * Records which tables locked calls have written in an application's transaction, and under which keys. A query on another connection can't
 * see those writes until the commit, so `query-join-router.ts` uses this record to decide whether the query must be moved into the
 * transaction.
 */
export class LockedWrites {
  /**
   * Maps each table that the transaction has written to the lock keys that were held during those writes. A write whose table can't be told
   * from its SQL is stored under `undefined`.
   */
  private readonly tables = new Map<string | undefined, Set<string>>();
  /**
   * The SQL of each write from which the library couldn't tell the table, such as `UPDATE "order-items" …` or the call of a stored
   * function.
   */
  private readonly unknown = new Set<string>();
  /**
   * The lock keys of methods that may have read this transaction's uncommitted rows from a table whose name the library can't parse, such
   * as `"order-items"`. {@link mayBeContinuedBy} keeps those methods from writing the values back on another connection, where they would
   * survive a rollback.
   */
  private readonly readUnder = new Set<string>();
  /**
   * The SELECTs that have locked rows in this transaction, after the library had moved them here from another connection. They are
   * remembered because their row locks would block a write on another connection. Only the identifiers in each SELECT are stored, since any
   * of them may be a table: see {@link namesIn}.
   */
  private readonly lockingReads = new Set<string>();
  /**
   * The SELECTs that call a stored function, until it is known whether that function writes. Maps the names in each SELECT to the lock keys
   * that were held when it ran.
   */
  private readonly reads = new Map<string, Set<string>>();

  constructor(private readonly family: SqlFamily) {}

  /**
   * Whether the transaction has run a SELECT that calls a stored function, and it is still unknown whether that function writes.
   * {@link noteFunctions} settles that, once the library has fetched the list of functions from the database.
   */
  get hasUnclassifiedReads(): boolean {
    return this.reads.size > 0;
  }

  get hasUnknownTables(): boolean {
    return this.tables.has(undefined);
  }

  note(sql: string, keys: readonly string[]): void {
    const isSetter = changesSettings(sql, this.family) && !changesMoreThanSettings(sql, this.family);
    if (isSetter && functionsCalledBy(sql).length === 0) return;
    if (isRead(sql)) {
      if (mayCallAny(sql)) addAll(this.reads, namesIn(sql, this.family), keys);
    } else if (!isSavepointStatement(sql)) {
      this.noteWrite(sql, tableWrittenBy(sql), keys);
    }
  }

  noteFunctions(functions: readonly string[]): void {
    for (const [sql, keys] of this.reads) if (mayCall(sql, functions)) this.noteWrite(sql, undefined, keys);
    this.reads.clear();
  }

  private noteWrite(sql: string, table: string | undefined, keys: Iterable<string>): void {
    addAll(this.tables, table, keys);
    if (table === undefined) this.unknown.add(sql);
  }

  /**
   * Whether a SELECT may have locked rows of this table, after the library moved it from another connection into this transaction. A write
   * to the table must then be moved too. On another connection, it would wait for this transaction, whose code awaits the write.
   */
  blocksWriteTo(table: string): boolean {
    return [...this.lockingReads].some((read) => mayRead(read, table));
  }

  noteJoinedRead(sql: string, keys: readonly string[], locksRows: boolean): void {
    if (locksRows && keys.length > 0 && this.hasUnknownTables)
      this.lockingReads.add(namesIn(sql, this.family));
    for (const key of keys) if (this.tables.get(undefined)?.has(key) === true) this.readUnder.add(key);
  }

  /**
   * Whether `sql`, a write on another connection, may store values that were read from this transaction's uncommitted rows. Such a write is
   * rejected, because the values would survive a rollback. This returns true if all of the following have happened:
   *
   * 1. The transaction has written a table whose name the library can't parse, such as `"order-items"`.
   * 2. A method that holds the lock `key` has then read in the transaction, and may have seen that write.
   * 3. `sql` may now write the same table.
   */
  mayBeContinuedBy(sql: string, key: string): boolean {
    if (!this.readUnder.has(key)) return false;
    const table = tableWrittenBy(sql);
    return table === undefined || [...this.unknown].some((write) => mayRead(write, table));
  }

  has(table: string): boolean {
    return this.tables.has(table);
  }

  mayHaveWritesUnder(key: string): boolean {
    return [...this.tables.values(), ...this.reads.values()].some((keys) => keys.has(key));
  }

  /** Whether a statement names one of the tables that are known to be written. */
  areNamedIn(sql: string): boolean {
    return [...this.tables.keys()].some((table) => table !== undefined && mayRead(sql, table));
  }

  /** Whether `sql`, a read on another connection, may need uncommitted rows that this transaction has written under this lock key. */
  mayBeMissedBy(sql: string, key: string): boolean {
    return [...this.tables].some(
      ([table, keys]) => keys.has(key) && (table === undefined || mayRead(sql, table)),
    );
  }
}

function addAll<Name>(map: Map<Name, Set<string>>, name: Name, keys: Iterable<string>): void {
  const all = map.getOrInsertComputed(name, () => new Set());
  for (const key of keys) all.add(key);
}
