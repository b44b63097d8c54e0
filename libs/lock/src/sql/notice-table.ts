/**
 * Stores the notices of `typeormLock()` as rows of the lock table. A notice is a process's report of a stuck or lost lock.
 *
 * Another process can ask the reporting process to release that lock. It writes the holder's fencing token into the row's column `caller`.
 * The reporting process replies in the same column: with the negated token if it has released the lock, and otherwise with 0.
 *
 * Besides the columns that `notice-rows.ts` describes, the current format (1) uses these:
 *
 * | column      | value                                                                                           |
 * | ----------- | ----------------------------------------------------------------------------------------------- |
 * | `token`     | the fencing token of the holder, or 0                                                           |
 * | `fenced_by` | `notice`                                                                                        |
 * | `caller`    | a request to release the lock, or the reply to it                                               |
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { LockUnavailableError } from '../contracts/lock-error.js';
import {
  digestOf,
  HAS_NOTICE_ID,
  MAX_AGE_MS,
  MAX_TABLE_WAIT_SECONDS,
  NoticeRows,
  overwritingNotices,
  type NoticeRow,
} from './notice-rows.js';
import { POST_INTERVAL_MS } from './notice-timer.js';
import type { StatementResult } from './statement-script.js';
import type { PurgedDatabase } from './table-purge.js';

/** How long a forced release waits for the holder's process to reply. It is less than the default `--timeout` of the CLI. */
const MAX_RESPONSE_MS = 2 * POST_INTERVAL_MS;
const POLL_INTERVAL_MS = 100;

const IS_NOTICE = `${HAS_NOTICE_ID} AND fenced_by = 'notice'`;

export class NoticeTable extends NoticeRows {
  constructor(private readonly database: () => PurgedDatabase) {
    super();
  }

  /**
   * Reads the requests in which other processes ask this one to release a lock by force. Call `answer` to tell the requester whether the
   * holder with that token still had its lock.
   */
  async requests(): Promise<readonly { token: number; answer(wasHeld: boolean): Promise<void> }[]> {
    if (this.posted.size === 0) return [];
    const requested = await this.find(`${IS_NOTICE} AND id LIKE '${this.prefix}%' AND caller > 0`);
    return requested.map(({ id, caller }) => ({
      token: caller,
      answer: (wasHeld) => this.setCaller(id, wasHeld ? -caller : 0),
    }));
  }

  /**
   * Asks the process that holds a lock to release it by force, and resolves to whether it did. The request is written into the row in which
   * that process has reported the lock, for example as stuck. Without such a row for this key and fencing token, the result is false.
   *
   * @throws {LockUnavailableError} the process has not responded.
   */
  async release(key: string, token: number): Promise<boolean> {
    const [row] = await this.find(
      `${this.isFresh} AND token = ${token} AND token > 0 AND id LIKE '%${digestOf(key)}000'`,
    );
    if (row === undefined) return false;
    await this.setCaller(row.id, token);
    for (let waited = 0; waited < MAX_RESPONSE_MS; waited += POLL_INTERVAL_MS) {
      await sleep(POLL_INTERVAL_MS);
      const [now] = await this.find(`id = '${row.id}'`);
      if (now?.caller !== token) return now?.caller === -token;
    }
    throw new LockUnavailableError("its holder's process has not answered the request to release it", {
      key,
    });
  }

  protected select(): Promise<StatementResult['rows']> {
    const { sql, table } = this.database();
    return this.query(
      `SELECT id, name, ${sql.now} - taken_at AS age FROM ${table.path} WHERE ${this.isFresh} ORDER BY id`,
    );
  }

  protected upsert(rows: readonly NoticeRow[]): Promise<unknown> {
    const { sql, table } = this.database();
    const values = rows.map(({ id, name, token }) => `('${id}', '${name}', ${token}, 'notice', ${sql.now})`);
    return this.query(
      `INSERT INTO ${table.path} (id, name, token, fenced_by, taken_at) VALUES ${values.join()} ${overwritingNotices(sql.family)}`,
    );
  }

  /**
   * Deletes these notices, the rows in which a process reports its stuck or lost locks. It also deletes the outdated notices that dead
   * processes have left.
   */
  protected delete(ids: readonly string[]): Promise<unknown> {
    const { sql, table } = this.database();
    const isOver = `id IN ('${ids.join("','")}') OR taken_at < ${sql.now} - ${MAX_AGE_MS}`;
    return this.query(sql.deleteUnlocked(table, `${IS_NOTICE} AND (${isOver})`));
  }

  private get isFresh(): string {
    return `${IS_NOTICE} AND taken_at > ${this.database().sql.now} - ${MAX_AGE_MS}`;
  }

  private async find(condition: string): Promise<readonly { id: string; caller: number }[]> {
    const rows = await this.query(
      `SELECT id, caller FROM ${this.database().table.path} WHERE ${condition} ORDER BY id`,
    );
    // Each id is stripped of special characters, because it is put into later SQL, and any program may have written the table.
    return rows.map(({ id, caller }) => ({ id: String(id).replace(/\W/g, ''), caller: Number(caller) }));
  }

  private async setCaller(id: string, caller: number): Promise<void> {
    await this.query(`UPDATE ${this.database().table.path} SET caller = ${caller} WHERE id = '${id}'`);
  }

  /**
   * Sends a statement that gives up soon if its table is locked. The SQL comment that begins with `M!` sets that timeout on MariaDB, and
   * the hint `SET_VAR` sets it on MySQL. On PostgreSQL, `SET LOCAL` sets it, and also makes the proxy Pgpool-II send the statement to the
   * primary.
   */
  private query(statement: string): Promise<StatementResult['rows']> {
    const database = this.database();
    const limit = `lock_wait_timeout = ${MAX_TABLE_WAIT_SECONDS}`;
    return database.query(
      database.sql.family === 'postgres'
        ? `SET LOCAL lock_timeout = '${MAX_TABLE_WAIT_SECONDS}s';${statement}`
        : `/*M! SET STATEMENT ${limit} FOR */ ${statement.replace(' ', ` /*+ SET_VAR(${limit}) */ `)}`,
    );
  }
}
