/** What the schemas of MariaDB and MySQL have in common. */
import { LOCK_COLUMNS, type LockTable } from '../lock-table.js';
import { literal, quote } from './mysql-family.js';

export const LATER_VERSION_MESSAGE =
  'The table distributed_lock has a later version. Use a newer nestjs-distributed-lock.';

export function createLockTable({ path }: LockTable): string {
  return `CREATE TABLE IF NOT EXISTS ${path} (${LOCK_COLUMNS}) ENGINE = InnoDB DEFAULT CHARACTER SET utf8mb4`;
}

export function describe(table: LockTable): string {
  return `SELECT GROUP_CONCAT(COLUMN_NAME) AS names, ${recordedVersion(table)} AS recorded ${fromColumns(table)}`;
}

export function hasColumn(table: LockTable, condition: string): string {
  return `EXISTS (SELECT 1 ${fromColumns(table)} AND ${condition})`;
}

/**
 * The ALTER TABLE that converts the column `name` to utf8mb4, and the SQL condition under which it is needed. A lock table that an ORM has
 * created has its database's default character set, which may not store every key.
 */
export function widenNames(table: LockTable): readonly [condition: string, statement: string] {
  return [
    hasColumn(table, "COLUMN_NAME = 'name' AND CHARACTER_SET_NAME <> 'utf8mb4'"),
    `ALTER TABLE ${table.path} MODIFY name varchar(1024) CHARACTER SET utf8mb4 NOT NULL`,
  ];
}

/** Quotes an account such as `app@host`. The host comes after the last `@`. Without a host, the name may also be a role. */
export function accountOf(user: string): string {
  return user
    .split(/@(?=[^@]*$)/)
    .map(quote)
    .join('@');
}

/**
 * Quotes a string so that people can read it in a migration script. A string with a backslash is written in hexadecimal instead, because
 * the meaning of a backslash depends on the server's `sql_mode`.
 */
export function readableLiteral(text: string): string {
  return text.includes('\\') ? literal(text) : `'${text.replaceAll("'", "''")}'`;
}

export function recordedVersion(table: LockTable): string {
  return `(SELECT ROUTINE_COMMENT FROM information_schema.ROUTINES
    WHERE ROUTINE_SCHEMA = ${schemaOf(table)} AND ROUTINE_NAME = 'distributed_lock_grant')`;
}

function fromColumns(table: LockTable): string {
  return `FROM information_schema.COLUMNS
    WHERE TABLE_SCHEMA = ${schemaOf(table)} AND TABLE_NAME = 'distributed_lock'`;
}

export function schemaOf({ schema }: LockTable): string {
  return schema === undefined ? 'DATABASE()' : readableLiteral(schema);
}
