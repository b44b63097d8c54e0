import { LockError } from '../../../contracts/lock-error.js';
import type { LockNotices, Notice, PostedNotice } from '../../../contracts/trouble-notices.js';
import { NoticeTable } from '../../../sql/notice-table.js';
import { NoticeTimer } from '../../../sql/notice-timer.js';
import { inOrder } from '../../../sql/script.js';
import type { PurgedDatabase } from '../../../sql/table-purge.js';
import type { LockDatabase } from '../session/lock-database.js';

/** Posts the troubled locks of this process in the lock table, and releases the holders that other processes ask for. */
export class TroublePublisher implements LockNotices {
  private readonly table: NoticeTable;
  private readonly timer = new NoticeTimer();
  /** Up to two of the drivers through which calls have locked. */
  private readonly drivers = new Set<object>();

  /** @param takeAway - releases a holder of this process, and resolves to whether it still had its lock */
  constructor(
    private readonly database: () => LockDatabase,
    private readonly takeAway: (token: number) => Promise<boolean>,
  ) {
    this.table = new NoticeTable(() => {
      const found = database();
      const { sql, table } = found.dialect;
      const query: PurgedDatabase['query'] = async (statement) => {
        // A pool of MariaDB may have `autocommit = 0`.
        const results = await found.look(sql.id === 'mariadb' ? inOrder([statement, 'COMMIT']) : statement);
        return results.flatMap(({ rows }) => rows);
      };
      return { sql, table, query };
    });
  }

  join(current: () => readonly Notice[]): void {
    this.timer.start(() => this.beat(current));
  }

  /** A proxy of the data source may stand for the database of each tenant. The keys of one must not be stored in that of another. */
  noteLockIn({ dataSource }: LockDatabase): void {
    if (this.drivers.size < 2) this.drivers.add(dataSource.driver);
  }

  async read(): Promise<readonly PostedNotice[]> {
    try {
      return this.database().dataSource.isInitialized ? await this.table.read() : [];
    } catch (error) {
      // A proxy of the data source may refuse code that has no tenant.
      if (error instanceof LockError) throw error;
      return [];
    }
  }

  /** Releases a holder of another process. */
  release(key: string, token: number): Promise<boolean> {
    return this.table.release(key, token);
  }

  close(): void {
    this.timer.stop();
  }

  /** The answers come last, so that a process that reads one also reads the notice of the loss. */
  private async beat(current: () => readonly Notice[]): Promise<void> {
    const requests = await this.table.requests();
    const wereHeld = await Promise.all(requests.map(({ token }) => this.takeAway(token)));
    const isOwn = [...this.drivers].every((driver) => driver === this.database().dataSource.driver);
    if (!this.timer.isStopped) await this.table.post(isOwn ? current() : []);
    for (const [place, request] of requests.entries()) await request.answer(wereHeld[place]);
  }
}
