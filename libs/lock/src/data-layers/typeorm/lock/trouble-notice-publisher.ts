import { LockError } from '../../../contracts/lock-error.js';
import type { LockNotices, Notice, PostedNotice } from '../../../contracts/trouble-notices.js';
import { NoticeTable } from '../../../sql/notice-table.js';
import { NoticeTimer } from '../../../sql/notice-timer.js';
import { inOrder } from '../../../sql/statement-script.js';
import type { PurgedDatabase } from '../../../sql/table-purge.js';
import type { LockDatabase } from '../session/lock-database.js';

/**
 * Publishes this process's troubled locks in the lock table, which are those that are held or awaited for seconds. Other processes can read
 * those notices, and can request the release of a holder, which this class then carries out.
 */
export class TroublePublisher implements LockNotices {
  private readonly table: NoticeTable;
  private readonly timer = new NoticeTimer();
  /**
   * The TypeORM drivers through which calls have taken locks. This set only detects a multi-tenant application whose `DataSource` is a
   * proxy for one database per tenant. A second driver proves that, so at most two are stored.
   */
  private readonly drivers = new Set<object>();

  /**
   * Prepares to publish this process's long-held and long-awaited locks in the lock table.
   *
   * @param evict - takes a lock away from its holder in this process, when another process has requested that. Gets the holder's fencing
   *   token, and resolves to whether the holder still had the lock.
   */
  constructor(
    private readonly database: () => LockDatabase,
    private readonly evict: (token: number) => Promise<boolean>,
  ) {
    this.table = new NoticeTable(() => {
      const found = database();
      const { sql, table } = found.dialect;
      const query: PurgedDatabase['query'] = async (statement) => {
        // The COMMIT is added because a pool of MariaDB may have `autocommit = 0`.
        const results = await found.runOnSpareIfFull(
          sql.id === 'mariadb' ? inOrder([statement, 'COMMIT']) : statement,
        );
        return results.flatMap(({ rows }) => rows);
      };
      return { sql, table, query };
    });
  }

  join(current: () => readonly Notice[]): void {
    this.timer.start(() => this.publish(current));
  }

  /**
   * Records the database in which a call takes a lock. In a multi-tenant application, the `DataSource` may be a proxy that leads to a
   * different database for each tenant, and one tenant's keys must not be published in another tenant's database.
   */
  noteLockIn({ dataSource }: LockDatabase): void {
    if (this.drivers.size < 2) this.drivers.add(dataSource.driver);
  }

  async read(): Promise<readonly PostedNotice[]> {
    try {
      return this.database().dataSource.isInitialized ? await this.table.read() : [];
    } catch (error) {
      // Any other error gives an empty list. In a multi-tenant application, the `DataSource` may be a proxy that throws outside a tenant's
      // request.
      if (error instanceof LockError) throw error;
      return [];
    }
  }

  /** Asks another process, through the lock table, to force the release of its lock with this key and fencing token. */
  release(key: string, token: number): Promise<boolean> {
    return this.table.release(key, token);
  }

  close(): void {
    this.timer.stop();
  }

  /**
   * Exchanges information with other processes through the lock table, in three steps:
   *
   * 1. Releases the locks of this process for which another process has requested a forced release.
   * 2. Writes this process's notices, which list the locks that it has held or awaited for long.
   * 3. Replies to the requests. This comes last, so that a process that reads a reply also finds the notice about the lost lock.
   */
  private async publish(current: () => readonly Notice[]): Promise<void> {
    const requests = await this.table.requests();
    const wereHeld = await Promise.all(requests.map(({ token }) => this.evict(token)));
    const isOwn = [...this.drivers].every((driver) => driver === this.database().dataSource.driver);
    if (!this.timer.isStopped) await this.table.post(isOwn ? current() : []);
    for (const [place, request] of requests.entries()) await request.answer(wereHeld[place]);
  }
}
