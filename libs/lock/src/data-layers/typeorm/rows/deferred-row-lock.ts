import { type LockParams, ROW_FLAG } from '../../../sql/dialect.js';
import {
  hasRows,
  play,
  rowWith,
  type Script,
  type StatementResult,
  type Statements,
} from '../../../sql/script.js';
import { pastSnapshot } from '../../../transactions/guards/snapshot.js';
import type { LockSession } from '../session/lock-session.js';
import { runnerLinkOf } from '../runners/runner-link.js';
import { HeldRow } from './held-row.js';
import type { MappedRow } from './mapped-rows.js';

/**
 * A mapped row that is locked after its key, by a query like those of the method. The application's hooks may choose the schema of its
 * table, or the rows that can be seen there.
 */
export class LateRow {
  /** Set once the row is found and locked. */
  held: HeldRow | undefined;

  constructor(
    private readonly key: string,
    private readonly row: MappedRow,
    private readonly session: LockSession,
  ) {}

  /** @param isJoined - whether the transaction must outlive a failure */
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
   * Answers what `join` answers, and locks the row if `join` has got the key.
   *
   * @param unreserve - ends the `holdAtLeast` that `join` has written
   */
  lockAfter(join: Statements, wish: () => LockParams, unreserve: string | undefined): Script {
    return async (connection) => {
      const results = await play(join, connection);
      try {
        if (this.session.database.dialect.grantOf(results, 0).token > 0)
          await this.lock(wish(), true)(connection);
      } finally {
        if (this.held === undefined && unreserve !== undefined)
          await connection.run(unreserve).catch(() => undefined);
      }
      return results;
    };
  }
}
