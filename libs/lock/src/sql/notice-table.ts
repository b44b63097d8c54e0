/**
 * The notices of `typeormLock()`, as rows of the lock table. Format 1:
 *
 * | column      | value                                                                                              |
 * | ----------- | -------------------------------------------------------------------------------------------------- |
 * | `id`        | `notice`, 16 digits for the writer, 16 of the key's digest, and 3 for the part. All are hexadecimal |
 * | `name`      | a part of the text, encoded as a job's record is. Only a long key needs several parts              |
 * | `token`     | the fencing token of the holder, or 0                                                              |
 * | `fenced_by` | `notice`                                                                                           |
 * | `taken_at`  | when it was last posted                                                                            |
 * | `caller`    | a token whose release another process asks for. The writer answers with its negative, or with 0    |
 *
 * The ids of locks are hexadecimal, so notices sort after them, and the primary key finds them. Each statement commits by itself.
 */
import { randomBytes } from 'node:crypto';
import { unescape } from 'node:querystring';
import { setTimeout as sleep } from 'node:timers/promises';
import { LockUnavailableError } from '../contracts/lock-error.js';
import type { Notice, PostedNotice } from '../contracts/lock-notices.js';
import { encodeRecord } from './job-table.js';
import { lockIdentity, MAX_NAME_LENGTH } from './lock-table.js';
import type { StatementResult } from './script.js';
import type { PurgedDatabase } from './table-purge.js';

/** Milliseconds between two posts of a process. */
export const BEAT_MS = 2_000;

/** An older notice is of a process that has ended or is paused. */
const MAX_AGE_MS = 3 * BEAT_MS;

/** How long a release waits for the holder's process. Less than the default `--timeout` of the command. */
const MAX_ANSWER_MS = 2 * BEAT_MS;
const POLL_INTERVAL_MS = 100;

/** During a backup, statements that wait for the table would fill the server, also after their connections are closed. */
const MAX_TABLE_WAIT_SECONDS = 1;

const IS_NOTICE = "id > 'notice' AND id < 'noticf' AND fenced_by = 'notice'";

export class NoticeTable {
  private readonly prefix = `notice${randomBytes(8).toString('hex')}`;
  /** The ids of the last post. */
  private posted: ReadonlySet<string> = new Set();

  constructor(private readonly database: () => PurgedDatabase) {}

  async read(): Promise<readonly PostedNotice[]> {
    const { sql, table } = this.database();
    const rows = await this.query(
      `SELECT id, name, ${sql.now} - taken_at AS age FROM ${table.path} WHERE ${this.isFresh} ORDER BY id`,
    );
    const notices = new Map<string, PostedNotice>();
    for (const { id, name, age } of rows) {
      const notice = String(id).slice(0, -3);
      notices.set(notice, { text: (notices.get(notice)?.text ?? '') + String(name), age: Number(age) });
    }
    return [...notices.values()].map(({ text, age }) => ({ text: unescape(text), age: Math.max(0, age) }));
  }

  /** Replaces this writer's notices. When one of them goes, so do those that dead processes have left. */
  async post(notices: readonly Notice[]): Promise<void> {
    const rows = new Map(notices.flatMap((notice) => this.rowsOf(notice)));
    const over = [...this.posted].filter((id) => !rows.has(id));
    this.posted = new Set(rows.keys());
    if (rows.size + over.length === 0) return;
    const { sql, table } = this.database();
    if (rows.size > 0) {
      const update = (given: (column: string) => string): string =>
        ['name', 'token', 'taken_at'].map((column) => `${column} = ${given(column)}`).join();
      await this.query(
        `INSERT INTO ${table.path} (id, name, token, fenced_by, taken_at) VALUES ${[...rows.values()].join()} ` +
          (sql.family === 'postgres'
            ? `ON CONFLICT (id) DO UPDATE SET ${update((column) => `excluded.${column}`)}`
            : `ON DUPLICATE KEY UPDATE ${update((column) => `VALUES(${column})`)}`),
      );
    }
    if (over.length === 0) return;
    const isOver = `id IN ('${over.join("','")}') OR taken_at < ${sql.now} - ${MAX_AGE_MS}`;
    await this.query(sql.deleteUnlocked(table, `${IS_NOTICE} AND (${isOver})`));
  }

  /** The releases that others have asked this writer for. `answer` tells them whether that holder still had its lock. */
  async requests(): Promise<readonly { token: number; answer(wasHeld: boolean): Promise<void> }[]> {
    if (this.posted.size === 0) return [];
    const asked = await this.find(`${IS_NOTICE} AND id LIKE '${this.prefix}%' AND caller > 0`);
    return asked.map(({ id, caller }) => ({
      token: caller,
      answer: (wasHeld) => this.setCaller(id, wasHeld ? -caller : 0),
    }));
  }

  /**
   * Asks the process whose notice has this token to release that holder. Resolves to whether it did.
   *
   * @throws {LockUnavailableError} the process has not answered.
   */
  async release(key: string, token: number): Promise<boolean> {
    const [row] = await this.find(
      `${this.isFresh} AND token = ${token} AND token > 0 AND id LIKE '%${digestOf(key)}000'`,
    );
    if (row === undefined) return false;
    await this.setCaller(row.id, token);
    for (let waited = 0; waited < MAX_ANSWER_MS; waited += POLL_INTERVAL_MS) {
      await sleep(POLL_INTERVAL_MS);
      const [now] = await this.find(`id = '${row.id}'`);
      if (now?.caller !== token) return now?.caller === -token;
    }
    throw new LockUnavailableError("its holder's process has not answered the request to release it", {
      key,
    });
  }

  private rowsOf({ key, token = 0, text }: Notice): readonly (readonly [id: string, values: string])[] {
    const encoded = encodeRecord(text);
    const start = this.prefix + digestOf(key);
    return Array.from({ length: Math.ceil(encoded.length / MAX_NAME_LENGTH) }, (_, part) => {
      const id = start + part.toString(16).padStart(3, '0');
      const name = encoded.slice(part * MAX_NAME_LENGTH, (part + 1) * MAX_NAME_LENGTH);
      return [id, `('${id}', '${name}', ${token}, 'notice', ${this.database().sql.now})`];
    });
  }

  private get isFresh(): string {
    return `${IS_NOTICE} AND taken_at > ${this.database().sql.now} - ${MAX_AGE_MS}`;
  }

  private async find(condition: string): Promise<readonly { id: string; caller: number }[]> {
    const rows = await this.query(
      `SELECT id, caller FROM ${this.database().table.path} WHERE ${condition} ORDER BY id`,
    );
    // Ids go back into statements, and any program may have written the table.
    return rows.map(({ id, caller }) => ({ id: String(id).replace(/\W/g, ''), caller: Number(caller) }));
  }

  private async setCaller(id: string, caller: number): Promise<void> {
    await this.query(`UPDATE ${this.database().table.path} SET caller = ${caller} WHERE id = '${id}'`);
  }

  /** The first comment is for MariaDB, and the second for MySQL. Pgpool sends a text with a SET to the primary. */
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

function digestOf(key: string): string {
  return lockIdentity(key).id.slice(0, 16);
}
