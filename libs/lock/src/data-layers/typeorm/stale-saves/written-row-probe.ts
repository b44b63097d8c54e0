/**
 * Finds out whether a transaction on MySQL or MariaDB has left a row alone, although it has written something. InnoDB keeps each row that a
 * transaction changes locked, also if a trigger or a foreign key has changed it. So if a second connection can lock the row for reading,
 * the transaction has not changed it. Comparing the row's values would not do, because the transaction's own writes can restore a value.
 */
import { literal, quote } from '../../../sql/mysql-family/mysql-family.js';
import { rowsOf } from '../../../sql/response-rows.js';
import type { Column } from '../internals/private-members.js';
import type { LoadedValues } from './loaded-values.js';

/** The two connections that the probe asks. */
export interface ProbeConnections {
  /** Sends SQL in the transaction. */
  readonly query: (sql: string) => Promise<unknown>;
  /** Sends a SELECT on another connection, with a share lock that skips locked rows. */
  readonly readUnlocked: (select: string) => Promise<readonly Readonly<Record<string, unknown>>[]>;
  /** Writes a date as the driver does, in the time zone of its options. */
  readonly escape: (date: Date) => string;
}

/**
 * What both connections must agree on. A proxy may send the second connection to another server, which has none of the transaction's row
 * locks. And in another time zone, the same text of a `TIMESTAMP` key means another row.
 */
const SESSION = "HEX(CONCAT_WS(' ', @@hostname, @@port, @@server_id, @@time_zone)) AS origin";

/**
 * Whether the transaction has certainly not changed the row of a loaded entity. False in doubt, as while another session writes the row.
 *
 * @param changed - the columns that have changed. Selecting them keeps the server from locking only an index without them.
 */
export async function isUnwritten(
  loaded: LoadedValues,
  changed: readonly Column[],
  { query, readUnlocked, escape }: ProbeConnections,
): Promise<boolean> {
  // TypeORM, too, takes a dot for the end of the database's name.
  const path = loaded.tablePath.split('.');
  const table = path.map(quote).join('.');
  if (!hasRowLocks(await query(`SHOW CREATE TABLE ${table}`))) return false;
  const row = loaded.metadata.primaryColumns
    .map((column) => conditionOn(column, loaded, escape))
    .join(' AND ');
  const [own, ...others] = rowsOf(
    await query(`SELECT ${SESSION}, DATABASE() AS db FROM ${table} WHERE ${row} LIMIT 2`),
  );
  // The entity's key need not be unique in the table. The second connection could then lock a row that isn't the entity's.
  if (own === undefined || others.length > 0) return false;
  // The transaction may have chosen its database with `USE`.
  const qualified = path.length > 1 ? table : `${quote(String(own['db']))}.${table}`;
  const columns = changed.map(({ databaseName }) => `${quote(databaseName)} IS NULL`).join(', ');
  const [free] = await readUnlocked(`SELECT ${SESSION}, ${columns} FROM ${qualified} WHERE ${row}`);
  return free !== undefined && String(free['origin']) === String(own['origin']);
}

/**
 * Whether the response to `SHOW CREATE TABLE` shows an ordinary table of InnoDB. Views and other engines have no row locks. A temporary
 * table can hide the table that the second connection sees, which `information_schema` would not show.
 */
function hasRowLocks(response: unknown): boolean {
  const definition = String(rowsOf(response)[0]?.['create table']);
  return definition.startsWith('CREATE TABLE ') && /^\) ENGINE=InnoDB\b/m.test(definition);
}

/** Compares one column of the primary key with its loaded value. `LoadedValues` keeps a date as a number. */
function conditionOn(column: Column, loaded: LoadedValues, escape: ProbeConnections['escape']): string {
  const value = loaded.at(column);
  const isTime = column.type === Date || column.type === 'datetime' || column.type === 'timestamp';
  const text = String(typeof value === 'boolean' ? Number(value) : value);
  const sql = isTime && typeof value === 'number' ? escape(new Date(value)) : literal(text);
  return `${quote(column.databaseName)} = ${sql}`;
}
