/**
 * A **notice** is a report in which a process tells other servers and the CLI about one of its locks that is
 * stuck, lost or much contended. Notices are stored as rows of a table that exists anyway, so they need no
 * migration and no further privilege. `typeormLock()` uses the lock table (`notice-table.ts`), and
 * `sqlLock()` its lease table (`lease-table.ts`). In the current format (1), notices use these columns of
 * both tables:
 *
 * | column     | value                                                                                               |
 * | ---------- | --------------------------------------------------------------------------------------------------- |
 * | `id`       | `notice`, 16 digits for the writer, 16 of the key's digest, and 3 for the part. All are hexadecimal |
 * | `name`     | a part of the text, encoded as a job's record is. Only a long key needs several parts               |
 * | `taken_at` | when it was last posted                                                                             |
 *
 * The ids of locks are hexadecimal, so notices sort after them, and the primary key finds them. Each
 * statement commits by itself.
 */
import { randomBytes } from 'node:crypto';
import { unescape } from 'node:querystring';
import type { Notice, PostedNotice } from '../contracts/trouble-notices.js';
import { encodeRecord } from './job-table.js';
import { lockIdentity, MAX_NAME_LENGTH } from './lock-table.js';
import { POST_INTERVAL_MS } from './notice-timer.js';
import type { StatementResult } from './statement-script.js';

/**
 * The age after which a notice is ignored. A running process rewrites its notices more often, so an older
 * notice belongs to a process that has ended or is paused.
 */
export const MAX_AGE_MS = 3 * POST_INTERVAL_MS;

/**
 * How long a statement may wait for a locked table when it reads or writes notices. Without a limit, such
 * statements would pile up in the server during a backup, even after their connections were closed.
 */
export const MAX_TABLE_WAIT_SECONDS = 1;

export const HAS_NOTICE_ID = "id > 'notice' AND id < 'noticf'";

/** A table row with one part of a notice. Its strings are ASCII without quotes or backslashes. */
export interface NoticeRow {
  readonly id: string;
  readonly name: string;
  /** The fencing token of the call that holds the reported lock in the reporting process, or 0 if there is none. */
  readonly token: number;
}

/**
 * Stores this process's notices as table rows, and reads those of all processes. A long notice is split over
 * several rows. A subclass has the SQL for its table.
 */
export abstract class NoticeRows {
  protected readonly prefix: string = `notice${randomBytes(8).toString('hex')}`;
  /** The ids of the rows that the last call of {@link post} has written. */
  protected posted: ReadonlySet<string> = new Set();

  /** Returns the `id`, `name` and `age` of the rows that are younger than {@link MAX_AGE_MS}, in the order of their ids. */
  protected abstract select(): Promise<StatementResult['rows']>;
  protected abstract upsert(rows: readonly NoticeRow[]): Promise<unknown>;
  protected abstract delete(ids: readonly string[]): Promise<unknown>;

  async read(): Promise<readonly PostedNotice[]> {
    const notices = new Map<string, PostedNotice>();
    for (const { id, name, age } of await this.select()) {
      const notice = String(id).slice(0, -3);
      notices.set(notice, { text: (notices.get(notice)?.text ?? '') + String(name), age: Number(age) });
    }
    return [...notices.values()].map(({ text, age }) => ({ text: unescape(text), age: Math.max(0, age) }));
  }

  /** Writes this process's notices, and deletes the earlier notices that no longer apply. */
  async post(notices: readonly Notice[]): Promise<void> {
    const rows = new Map(notices.flatMap((notice) => this.rowsOf(notice)).map((row) => [row.id, row]));
    const over = [...this.posted].filter((id) => !rows.has(id));
    this.posted = new Set(rows.keys());
    if (rows.size > 0) await this.upsert([...rows.values()]);
    if (over.length > 0) await this.delete(over);
  }

  private rowsOf({ key, token = 0, text }: Notice): readonly NoticeRow[] {
    const encoded = encodeRecord(text);
    const start = this.prefix + digestOf(key);
    return Array.from({ length: Math.ceil(encoded.length / MAX_NAME_LENGTH) }, (_, part) => ({
      id: start + part.toString(16).padStart(3, '0'),
      name: encoded.slice(part * MAX_NAME_LENGTH, (part + 1) * MAX_NAME_LENGTH),
      token,
    }));
  }
}

/** The upsert clause with which a process overwrites its previous notices. */
export function overwritingNotices(family: 'postgres' | 'mysql'): string {
  const update = (given: (column: string) => string): string =>
    ['name', 'token', 'taken_at'].map((column) => `${column} = ${given(column)}`).join();
  return family === 'postgres'
    ? `ON CONFLICT (id) DO UPDATE SET ${update((column) => `excluded.${column}`)}`
    : `ON DUPLICATE KEY UPDATE ${update((column) => `VALUES(${column})`)}`;
}

export function digestOf(key: string): string {
  return lockIdentity(key).id.slice(0, 16);
}
