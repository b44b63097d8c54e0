import type { LockNotices, Notice } from '../../contracts/trouble-notices.js';
import type { LeaseTable } from '../../sql/lease-table.js';
import { NoticeRows, type NoticeRow } from '../../sql/notice-rows.js';
import { NoticeTimer } from '../../sql/notice-timer.js';
import type { SqlResult } from './drivers/driver.js';

/** The functions of `SqlStore` that run a statement on the lease table. */
interface Database {
  read(statement: (table: LeaseTable) => string): Promise<SqlResult>;
  write(statement: (table: LeaseTable) => string): Promise<void>;
}

/**
 * Writes and reads the notices of `sqlLock()`: extra rows in which a process reports the locks that it has held or awaited for long. A
 * lock's own row names its holder and one waiter, but no method, and no call that waits in the holder's own process. So without notices,
 * other servers would see a hung lock as merely held.
 */
export class LeaseNotices extends NoticeRows implements LockNotices {
  private readonly timer = new NoticeTimer();

  constructor(private readonly database: Database) {
    super();
  }

  join(current: () => readonly Notice[]): void {
    this.timer.start(async () => this.post(current()));
  }

  close(): void {
    this.timer.stop();
  }

  protected async select(): Promise<SqlResult['rows']> {
    return (await this.database.read((table) => table.readNotices())).rows;
  }

  protected upsert(rows: readonly NoticeRow[]): Promise<unknown> {
    return this.database.write((table) => table.postNotices(rows));
  }

  protected delete(ids: readonly string[]): Promise<unknown> {
    return this.database.write((table) => table.deleteNotices(ids));
  }
}
