/**
 * A SELECT can write through a stored function, as in `SELECT sell(1)`. The statement's text doesn't show that, so this file queries the
 * database for the functions that may write.
 */
import { rowsOf } from './response-rows.js';
import { mayRead, type SqlFamily } from './sql-text-analysis.js';

/**
 * The query for the application's stored functions that may write. On PostgreSQL, only volatile functions can write, and the built-in ones
 * have an oid below 16384. On MySQL it lists every function, because the server doesn't enforce a declaration such as `READS SQL DATA`.
 */
const FUNCTIONS_QUERY: Readonly<Record<SqlFamily, string>> = {
  postgres: `SELECT DISTINCT proname::text AS name FROM pg_proc
    WHERE oid >= 16384 AND provolatile = 'v' AND prorettype <> 'trigger'::regtype`,
  mysql: `SELECT routine_name AS name FROM information_schema.routines
    WHERE routine_type = 'FUNCTION' AND routine_schema <> 'sys'`,
};

/** The names of the application's functions that may write. */
export async function queryFunctions(
  family: SqlFamily,
  send: (sql: string) => Promise<unknown>,
): Promise<readonly string[]> {
  return rowsOf(await send(FUNCTIONS_QUERY[family])).map((row) => String(row['name']));
}

/**
 * Like {@link queryFunctions}, but undefined if the role may not list the functions. The privilege is checked first, because a rejected
 * query would abort a transaction of PostgreSQL.
 */
export async function queryFunctionsIfAllowed(
  ...[family, send]: Parameters<typeof queryFunctions>
): Promise<readonly string[] | undefined> {
  const query = async (): Promise<readonly string[] | undefined> =>
    family === 'postgres' && rowsOf(await send(IS_ALLOWED)).length === 0
      ? undefined
      : queryFunctions(family, send);
  return query().catch(() => undefined);
}

const IS_ALLOWED = "SELECT 1 AS allowed WHERE has_table_privilege('pg_proc', 'SELECT')";

/** False if a statement calls no function at all, so that the database needn't be queried. */
export function mayCallAny(sql: string): boolean {
  return sql.includes('(');
}

export function mayCall(sql: string, functions: readonly string[]): boolean {
  return functions.some((name) => mayRead(sql, name));
}
