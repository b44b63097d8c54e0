import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { createConnection } from 'mysql2/promise';
import type { JobRecord } from 'nestjs-distributed-lock';
import { Client } from 'pg';

/** The first release of each stored format, and the last release. The oldest is first, and each has a folder here. */
export const RELEASES = [
  'preview-1',
  'preview-2',
  'preview-3',
  'preview-4',
  '0.2.0',
  '0.3.0',
  '0.16.0',
  '0.17.0',
  '0.18.0',
] as const;

export const LAST_RELEASE = RELEASES[RELEASES.length - 1];

export type Release = (typeof RELEASES)[number];

export type Database = 'postgres' | 'mariadb' | 'mysql';

/** The ORMs whose data layers create a lock table of their own, without routines. */
export type Orm = 'mikro-orm' | 'sequelize';

interface Support {
  readonly commit: string;
  readonly databases: readonly Database[];
  /** The version of the lock table that it creates. */
  readonly lockTable: number;
  /** The version of the table of `sqlLock()`. Absent if it has no `sqlLock()`. */
  readonly leaseTable?: number;
  readonly orms?: readonly Orm[];
  /** The format of its records of jobs. Absent if it keeps none. */
  readonly jobRecords?: number;
}

/** What a release has changed. In all else it is like the release before it. */
const CHANGES: Readonly<Record<Release, Pick<Support, 'commit'> & Partial<Support>>> = {
  'preview-1': { commit: '098ebc2', databases: ['postgres', 'mariadb'], lockTable: 1 },
  'preview-2': { commit: 'fa1cf2c', lockTable: 2 },
  'preview-3': {
    commit: '062b516',
    databases: ['postgres', 'mariadb', 'mysql'],
    lockTable: 3,
    leaseTable: 1,
  },
  'preview-4': { commit: 'c32f39a', lockTable: 4, orms: ['mikro-orm', 'sequelize'] },
  '0.2.0': { commit: '401c7e78', lockTable: 5, jobRecords: 1 },
  '0.3.0': { commit: '4c344d34', lockTable: 6 },
  '0.16.0': { commit: '72290a07', lockTable: 5 },
  '0.17.0': { commit: 'd285065e' },
  '0.18.0': { commit: '4b05aff9' },
};

/** What each release runs on, and which tables it has there. */
export const SUPPORT = Object.fromEntries(
  RELEASES.map((release, index) => [
    release,
    Object.assign({}, ...RELEASES.slice(0, index + 1).map((each) => CHANGES[each])),
  ]),
) as Readonly<Record<Release, Support>>;

/** What a release has left in its stores. `npm run check:releases -- --record` writes it for the last release. */
export interface StoredData extends Partial<Record<Database, StoredTable>> {
  readonly redis: StoredLocks;
  readonly leases?: Partial<Record<Database, StoredLeases>>;
  readonly fences?: Partial<Record<`${Orm} in ${Database}`, StoredFences>>;
  readonly jobs?: Partial<Record<Database | 'redis', StoredJobs>>;
}

/** With the rows `job`, which `holdAtLeast` keeps closed, and `fenced`. */
export interface StoredTable {
  /** The statements that created it. */
  readonly migration: readonly string[];
  readonly rows: readonly Row[];
  /** The last token of `typeormLock()`. */
  readonly token: number;
}

/** The table of `sqlLock()`, with the same keys as {@link StoredLocks}. */
export interface StoredLeases {
  /** The statement that created it, without the schema. */
  readonly creation: string;
  readonly rows: readonly Row[];
}

/** The lock table as an {@link Orm} creates it, with the row `fenced`. */
export interface StoredFences {
  readonly creation: string;
  readonly rows: readonly Row[];
}

/** Four jobs: one was interrupted, one has failed, one has never run, and one has succeeded. */
export interface StoredJobs {
  /** The statement that created the job table, without the schema. */
  readonly creation?: string;
  /** Those of Redis have the same columns. */
  readonly rows: readonly Row[];
  /** What `jobs()` of the release answered at `readAt`, as JSON. */
  readonly records: readonly JobRecord[];
  readonly readAt: number;
}

/** Where Redis has the records of jobs. A record's key ends with its id. */
export const JOB_KEYS = { index: 'lock:{@tick:jobs}:records', record: 'lock:{@tick:jobs}:record:' };

/** By key: `free`, `held`, `job` (closed by `holdAtLeast`), and `wanted`, which is held and has a waiter. */
export type StoredLocks = Record<string, { state: string; queue: string[]; token: number }>;

export type Row = Record<string, string | number>;

export function storedDataFile(release: string): string {
  return join(__dirname, release, 'stored-data.json');
}

export function storedDataOf(release: string): StoredData {
  return JSON.parse(readFileSync(storedDataFile(release), 'utf8')) as StoredData;
}

export function databaseOf(url: string): Database {
  if (url.startsWith('postgres')) return 'postgres';
  return url.startsWith('mysql') ? 'mysql' : 'mariadb';
}

/** Finds the statement that created a table of `sqlLock()` in what a client has sent, and removes its schema. */
export function creationIn(sent: readonly string[]): string {
  const [statement = ''] = /(?:DO \$|CREATE TABLE)[^\0]*/.exec(sent.join('\0')) ?? [];
  // On MySQL and MariaDB, the check of read_only follows in the same message.
  return statement.replace(/;SET @is_writable [^;]*$/, '').replace(/["`]\w+["`]\./g, '');
}

/** Runs a script in one message, on a new connection. Resolves to the rows of a single query. */
export async function runScript(url: string, script: string): Promise<Row[]> {
  if (url.startsWith('postgres')) {
    const client = new Client(url);
    await client.connect();
    const answer = await client.query<Row>(script).finally(() => client.end());
    return answer.rows;
  }
  const connection = await createConnection({ uri: url, multipleStatements: true });
  const [rows] = await connection.query(script).finally(() => connection.end());
  return rows as Row[];
}

export function rowsOf(url: string, table = 'distributed_lock'): Promise<Row[]> {
  return runScript(url, `SELECT * FROM ${table} ORDER BY id`);
}

export function leaseRowsOf(url: string): Promise<Row[]> {
  return rowsOf(url, 'distributed_lock_lease');
}

/** Runs the statements of a migration on one connection, because those of MySQL share variables. */
export async function runMigration(url: string, statements: readonly string[]): Promise<void> {
  await runScript(url, statements.join(';\n'));
}

export async function insertRow(url: string, table: string, row: Row): Promise<void> {
  const values = Object.values(row).join("','");
  await runScript(url, `INSERT INTO ${table} (${Object.keys(row).join()}) VALUES ('${values}')`);
}
