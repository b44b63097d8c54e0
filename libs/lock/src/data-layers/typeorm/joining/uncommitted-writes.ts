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
 * see those writes until the commit, so `query-join-router.ts` uses this record to decide whether the query must join.
 */
export class LockedWrites {
  /**
   * For each written table, the keys under which it was written. The entry `undefined` stands for tables that a write's SQL doesn't show.
   */
  private readonly tables = new Map<string | undefined, Set<string>>();
  /** The SQL of the writes whose table is unknown. */
  private readonly unknown = new Set<string>();
  /** The keys under which a read has joined the transaction, because the read may have needed a write to an unknown table. */
  private readonly readUnder = new Set<string>();
  /** For each such joined read that has locked its rows, the names in its SQL: see {@link namesIn}. */
  private readonly lockingReads = new Set<string>();
  /** The reads that call a function, which may turn out to write. Each is stored as the names in its SQL, with the keys that were held. */
  private readonly reads = new Map<string, Set<string>>();

  constructor(private readonly family: SqlFamily) {}

  /** Whether {@link noteFunctions} may find more writes. */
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
   * Whether a joined read may have locked rows of this table. A write on another connection would wait for them, and so for its own caller.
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
   * Whether a write under a key may build on an uncommitted write to an unknown table. That is so if a read under the key has seen the
   * earlier write, and both writes may be to the same table.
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

  /** Whether a read on another connection may miss what was written under this key. */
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
