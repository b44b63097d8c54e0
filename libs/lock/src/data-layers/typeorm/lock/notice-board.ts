import { clearTimeout, setTimeout } from 'node:timers';
import { LockConfigurationError, LockError } from '../../../contracts/lock-error.js';
import type { LockNotices, Notice, PostedNotice } from '../../../contracts/lock-notices.js';
import { LAST_WAIT_MS } from '../../../contracts/lock-strategy.js';
import { Logger } from '../../../contracts/logger.js';
import { BEAT_MS, NoticeTable } from '../../../sql/notice-table.js';
import type { LockDatabase } from '../connections/lock-database.js';
import { within } from '../connections/wait-limit.js';

/** Read at load, so that the fake timers of a test don't run for ever. */
const timers = { clearTimeout, setTimeout };

/** Posts the troubled locks of this process in the lock table, and releases the holders that other processes ask for. */
export class NoticeBoard implements LockNotices {
  private readonly table: NoticeTable;
  private timer: NodeJS.Timeout | undefined;
  private beating: Promise<void> = Promise.resolve();
  private isClosed = false;
  private hasWarned = false;

  /** @param takeAway - releases a holder of this process, and resolves to whether it still had its lock */
  constructor(
    private readonly database: () => LockDatabase,
    private readonly takeAway: (token: number) => Promise<boolean>,
  ) {
    this.table = new NoticeTable(() => {
      const found = database();
      const { sql, table } = found.dialect;
      return { sql, table, query: async (statement) => (await found.look(statement)).at(-1)?.rows ?? [] };
    });
  }

  join(current: () => readonly Notice[]): void {
    timers.clearTimeout(this.timer);
    if (this.isClosed) return;
    const beat = (): void => {
      this.beating = this.beat(current).catch((error: unknown) => this.fail(error));
      void this.beating.then(() => this.join(current));
    };
    this.timer = timers.setTimeout(beat, BEAT_MS).unref();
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

  /** Deletes the notices. If that fails, readers skip them after a few seconds. */
  async close(): Promise<void> {
    this.isClosed = true;
    timers.clearTimeout(this.timer);
    const deleting = this.beating.then(() => this.table.post([]));
    await within(deleting, LAST_WAIT_MS).catch(() => undefined);
  }

  /** The answers come last, so that a process that reads one also reads the notice of the loss. */
  private async beat(current: () => readonly Notice[]): Promise<void> {
    const requests = await this.table.requests();
    const wereHeld = await Promise.all(requests.map(({ token }) => this.takeAway(token)));
    await this.table.post(current());
    for (const [place, request] of requests.entries()) await request.answer(wereHeld[place]);
  }

  /** The next beat tries again. Only a missing right needs a person. */
  private fail(error: unknown): void {
    if (this.hasWarned || !(error instanceof LockConfigurationError)) return;
    this.hasWarned = true;
    new Logger('DistributedLock').warn(
      `Other servers and the command can't show the troubled locks of this process. ${error.message}`,
    );
  }
}
