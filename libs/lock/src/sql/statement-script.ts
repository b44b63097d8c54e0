/**
 * Types and helpers for SQL that takes more than one round trip. One database may do a task in a single SQL string, while another needs
 * several statements that depend on each other. A **script** is a function that sends such statements on a connection that it is given. So
 * the code that builds SQL needs no connection of its own.
 */

/** SQL to send: either one string, or a function that sends several statements, if the database can't do the job in one round trip. */
export type Statements = string | Script;

/**
 * A function that sends several SQL statements, one by one, on one connection. It resolves only to the results that are needed afterwards.
 */
export type Script = (session: ScriptSession) => Promise<readonly StatementResult[]>;

/** The database connection that a script gets. A script is a function that sends several SQL statements, one after another. */
export interface ScriptSession {
  /**
   * The connection's random id, by which other connections find its session in the server (see `admin-statements.ts`). Absent if no other
   * connection ever cancels its statements.
   */
  readonly tag?: string;
  /**
   * Sends one statement on the script's connection.
   *
   * @param cancelAfter - milliseconds after which another connection cancels the statement, if it still waits for a lock. This is for waits
   *   that the server can limit only in whole seconds. If the session has no way to cancel, only the server's limit applies.
   */
  run(statement: string, cancelAfter?: number): Promise<readonly StatementResult[]>;
  /** Runs statements on a second connection, outside this connection's transaction. The statements must not wait for a lock. */
  runAside(statements: Statements): Promise<readonly StatementResult[]>;
}

export function runStatements(
  statements: Statements,
  session: ScriptSession,
): Promise<readonly StatementResult[]> {
  return typeof statements === 'string' ? session.run(statements) : statements(session);
}

/** A script that runs all these statements in order, and returns all their results. */
export function inOrder(all: readonly Statements[]): Script {
  return async (session) => {
    const results: StatementResult[] = [];
    for (const statements of all) results.push(...(await runStatements(statements, session)));
    return results;
  };
}

export interface StatementResult {
  /** The kind of statement that the server reports having run, such as `COMMIT`, `ROLLBACK` or `INSERT`. */
  readonly command: string;
  readonly rows: readonly Readonly<Record<string, unknown>>[];
}

/** The first row of the last result with this column. */
export function rowWith(
  results: readonly StatementResult[],
  column: string,
): StatementResult['rows'][number] | undefined {
  return results.findLast(({ rows }) => rows.length > 0 && column in rows[0])?.rows[0];
}

/** The value of this column in the last result that has the column; undefined if there is none, or NULL. */
export function valueOf(results: readonly StatementResult[], column: string): unknown {
  return rowWith(results, column)?.[column] ?? undefined;
}

export function hasRows(results: readonly StatementResult[]): boolean {
  return results.some(({ rows }) => rows.length > 0);
}
