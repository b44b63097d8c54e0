import type { LockTable } from './lock-table.js';
import type { Statements } from './script.js';

/**
 * The lock table with its sequence and routines, through all its versions.
 *
 *     nothing, or a table for fences alone ──────── install ────────────┐
 *                                                                       ▼
 *     version 1 ─── install ───► version 2 ─── finish ───────────► version 3 ─── addVersion4 ───► version 4 ─── addVersion5 ───► version 5
 *
 * - **Version 1** has no routines, and no column `caller`. Locks can't use it.
 * - **Version 2** has the routine `distributed_lock_take`, which executes a text. On PostgreSQL, all lock tables of a database
 *   share their advisory locks. Processes of release fa1cf2c need both, so only an explicit step leaves this version.
 * - **Version 3** has `distributed_lock_wait` and `distributed_lock_grant`. The caller locks an entity's row between them.
 *   MySQL begins here, with routines of its own.
 * - **Version 4** adds two procedures on MySQL, which save round trips. Processes that know only version 3 work beside them.
 * - **Version 5** adds a successor to one of them, which can't lock an entity's row: with mysql2 3.22 and older, that would change
 *   the collation of the application's pooled connections.
 * - **Version 6** follows by `addVersion6`. It adds `distributed_lock_try` on PostgreSQL, for all roles that may update the table.
 *   Only release 0.3.0 calls it.
 *
 * A routine records the version, because ORMs offer to delete a table that they don't know. The recorded version rises only when
 * older processes can't use the schema any more, so it stays 3 in versions 4 to 6.
 *
 * Every step keeps all rows, and can run again, in several sessions at once, and beside running applications. The statements of
 * a step need one connection. A released step never changes.
 */
export interface LockSchema {
  /** The first migration, which creates version 2. */
  createVersion2(table: LockTable): readonly string[];
  dropVersion2(table: LockTable): readonly string[];
  install(table: LockTable): readonly string[];
  /** Needs {@link install} before it. */
  finish(table: LockTable): readonly string[];
  /** From version 3 back to version 2. */
  undoFinish(table: LockTable): readonly string[];
  /** Needs {@link install} before it. Empty where version 4 adds nothing. */
  addVersion4(table: LockTable): readonly string[];
  dropVersion4(table: LockTable): readonly string[];
  /** Needs {@link addVersion4} before it. Empty where version 5 adds nothing. */
  addVersion5(table: LockTable): readonly string[];
  dropVersion5(table: LockTable): readonly string[];
  /** Needs {@link install} before it. Empty where version 6 adds nothing. */
  addVersion6(table: LockTable): readonly string[];
  dropVersion6(table: LockTable): readonly string[];
  /** Gives a user the rights that locks need. Needs {@link addVersion5} before it. */
  grant(table: LockTable, user: string): readonly string[];
  /** Puts the statements of a step together, for one connection of a driver. */
  forDriver(statements: readonly string[]): Statements;
  /** Ends a statement in a printed script, where a semicolon is not enough. */
  forConsole?(statement: string): string;
  /** Answers one row for {@link schemaStateOf}, whatever is missing. */
  describe(table: LockTable): string;
  /** Fails when something of this version is missing or inaccessible. */
  check(table: LockTable, version: number): Statements;
}

/** The highest version that this release records. */
export const LATEST_SCHEMA_VERSION = 3;

/** The procedures of versions 4 and 5, without their prefix. Each saves round trips, and locks work without it. */
export const OPTIONAL_PROCEDURES = ['acquire', 'fence', 'acquire_v5'] as const;
/** One of those procedures, or the function of version 6. */
export type OptionalProcedure = (typeof OPTIONAL_PROCEDURES)[number] | 'try';

/** What a database has of the schema. */
export interface SchemaState {
  /** 0 for a table that can only fence. Undefined without a table. */
  readonly version: number | undefined;
  /** Whether a migration has recorded the version. Otherwise the columns tell it. */
  readonly isRecorded: boolean;
  /** What is missing, or hidden from this user. Empty where the database has no such procedures. */
  readonly lacking: readonly OptionalProcedure[];
}

export function schemaStateOf(row: Readonly<Record<string, unknown>> | undefined): SchemaState {
  const found = row?.['procedures'];
  const isLacking = (name: string): boolean =>
    typeof found === 'string' && !found.split(',').includes(`distributed_lock_${name}`);
  const lacksTry = Number(row?.['tries']) === 0;
  return { ...versionOf(row ?? {}), lacking: lacksTry ? ['try'] : OPTIONAL_PROCEDURES.filter(isLacking) };
}

function versionOf({ names, recorded }: Readonly<Record<string, unknown>>): Omit<SchemaState, 'lacking'> {
  if (typeof names !== 'string') return { version: undefined, isRecorded: false };
  const columns = names.split(',');
  const version = Number(recorded);
  // Routines outlive a table that was dropped, and made again in an older shape.
  if (version > LATEST_SCHEMA_VERSION || columns.includes('caller')) {
    return version > 0 ? { version, isRecorded: true } : { version: 2, isRecorded: false };
  }
  return { version: columns.includes('held_until') ? 1 : 0, isRecorded: false };
}
