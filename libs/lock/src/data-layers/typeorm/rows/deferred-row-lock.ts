import { type LockParams, ROW_FLAG } from '../../../sql/dialect.js';
import {
  hasRows,
  runStatements,
  rowWith,
  type Script,
  type StatementResult,
  type Statements,
} from '../../../sql/statement-script.js';
import { pastSnapshot } from '../../../transactions/guards/stale-snapshot.js';
import type { LockSession } from '../session/lock-session.js';
import { runnerLinkOf } from '../runners/runner-link.js';
import { HeldRow } from './held-row.js';
import type { MappedRow } from './mapped-rows.js';

/**
 * Locks an entity's row in a second step, after the lock on its key. This is needed if the application has hooks such as `beforeQuery`. In
 * a multi-tenant application, those may choose the schema of the row's table, or the rows that are visible there. So the row is locked by a
 * query that passes those hooks, as the method's own queries do.
 */
export class DeferredRowLock {
  /** Set once the row is found and locked. */
  held: HeldRow | undefined;

  constructor(
    private readonly key: string,
    private readonly row: MappedRow,
    private readonly session: LockSession,
  ) {}

  /**
   * Returns a function that locks the entity's row, with queries that pass through the application's hooks.
   *
   * @param isJoined - true if the transaction was already open before this locked call. It must then stay usable if those queries fail.
   */
  lock({ read, waitTime }: LockParams, isJoined: boolean): Script {
    const { key, row, session } = this;
    return async (connection) => {
      const runner = session.database.createJoinedRunner(session.transaction);
      const { snapshot } = runnerLinkOf(session.transaction);
      const send = (sql: string): Promise<unknown> =>
        session.openConnection.withoutTimeout(() =>
          runner.sendWrapped(pastSnapshot(sql, session.database.dialect.sql, snapshot)),
        );
      const select = async (sql: string): Promise<readonly StatementResult[]> => [
        { command: 'SELECT', rows: (await send(sql)) as StatementResult['rows'] },
      ];
      const { uses } = session;
      const lock = session.database.dialect.lockRow({ row, read, waitTime, isJoined, select });
      const results = await lock(connection).finally(() => runner.release());
      const raw = rowWith(results, ROW_FLAG);
      if (hasRows(results)) this.held = new HeldRow(key, row, session, raw && { raw, uses });
      return results;
    };
  }

  /**
   * Returns a function that locks a key in an open transaction, and then locks the entity's row. That function resolves to the results of
   * the statements in `join`.
   *
   * @param join - the statements that lock the key
   * @param unreserve - a statement to send if the row could not be locked. With the option `holdAtLeast`, `join` reserves the key for a
   *   minimum time, and this statement cancels that reservation.
   */
  lockAfter(join: Statements, params: () => LockParams, unreserve: string | undefined): Script {
    return async (connection) => {
      const results = await runStatements(join, connection);
      try {
        if (this.session.database.dialect.grantOf(results, 0).token > 0)
          await this.lock(params(), true)(connection);
      } finally {
        if (this.held === undefined && unreserve !== undefined)
          await connection.run(unreserve).catch(() => undefined);
      }
      return results;
    };
  }
}
