import { changesMoreThanSettings, changesSettings } from '../../../sql/connection-settings.js';
import { mayCall, mayCallAny } from '../../../sql/functions.js';
import {
  functionsCalledBy,
  isRead,
  isSavepointStatement,
  mayRead,
  namesIn,
  tableWrittenBy,
  type SqlFamily,
} from '../../../sql/statements.js';

/** What locked calls have written in an application's transaction, and under which keys. Queries on other connections can't see it. */
export class LockedWrites {
  /** Undefined stands for the tables that the text of a write doesn't show. */
  private readonly tables = new Map<string | undefined, Set<string>>();
  /** The texts of those writes. */
  private readonly unknown = new Set<string>();
  /** The keys under which a read has joined, because it may have needed one of those. */
  private readonly readUnder = new Set<string>();
  /** The {@link namesIn} those of these reads that have locked their rows. */
  private readonly lockingReads = new Set<string>();
  /** The {@link namesIn} the reads that have written if they call a function that does. */
  private readonly reads = new Map<string, Set<string>>();

  constructor(private readonly family: SqlFamily) {}

  /** Whether {@link noteFunctions} may find more writes. */
  get hasDoubts(): boolean {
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

  /** Whether a write on another connection would wait for the rows of such a read, and so for its own caller. */
  blocksWriteTo(table: string): boolean {
    return [...this.lockingReads].some((read) => mayRead(read, table));
  }

  noteJoinedRead(sql: string, keys: readonly string[], locksRows: boolean): void {
    if (locksRows && keys.length > 0 && this.hasUnknownTables)
      this.lockingReads.add(namesIn(sql, this.family));
    for (const key of keys) if (this.tables.get(undefined)?.has(key) === true) this.readUnder.add(key);
  }

  /** Whether a write under a key may build on an unknown write: a read under that key has seen it, and both may have one table. */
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

  /** Whether a statement names one of the known tables. */
  areNamedIn(sql: string): boolean {
    return [...this.tables.keys()].some((table) => table !== undefined && mayRead(sql, table));
  }

  /** Whether a read may miss what was written under a key. */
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
