/**
 * Some jobs take one SQL text on one database, but several dependent statements on another. A **script** is a function that sends such
 * statements, so that a dialect can describe both without owning a connection.
 */

/** SQL to send: either one string, or a function that sends several statements, if the database can't do the job in one round trip. */
export type Statements = string | Script;

/**
 * A function that sends several SQL statements, one by one, on one connection. It resolves only to the results that are needed afterwards.
 */
export type Script = (session: ScriptSession) => Promise<readonly StatementResult[]>;

/** What a script can do with its connection. */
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
  /** What the server says it did: `COMMIT`, `ROLLBACK`, `INSERT`. */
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
