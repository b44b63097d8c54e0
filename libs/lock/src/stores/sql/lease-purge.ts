import { randomBytes } from 'node:crypto';
import type { LeaseTable } from '../../sql/lease-table.js';
import type { SerialConnection } from './serial-connection.js';

const PURGE_INTERVAL_MS = 60_000;

/**
 * How many rows the cleanup of the lease table scans with one statement. It is small, because lock statements wait for the same connection
 * meanwhile.
 */
const ROWS_PER_STEP = 500;

/**
 * Makes the cleanup of the lease table keep pace with new rows: for each lock that this process takes, the next cleanup scans this many
 * rows. With 4, at most about a quarter of the table's rows are overdue for deletion.
 */
const ROWS_PER_TAKE = 4;

/**
 * Deletes unused rows of the lease table, as fast as new rows are added. It scans the table in the order of the ids, and starts over at the
 * end. So the table needs no second index, which every renewal would have to update. Every process does this, each from a random id.
 */
export class LeasePurge {
  private after = randomBytes(4).toString('hex');
  private takes = 0;
  /** The lease table to clean up. Undefined until `start()` is called. */
  private table: LeaseTable | undefined;
  private timer: NodeJS.Timeout | undefined;
  private last = { beganAt: 0, ended: Promise.resolve() };
  private isStopped = false;

  constructor(private readonly connection: SerialConnection) {}

  recordTake(): void {
    this.takes += 1;
  }

  /**
   * Starts deleting unused rows once a minute. Resolves after a first, short cleanup, which is the only one that a short-lived script gets.
   */
  async start(table: LeaseTable): Promise<void> {
    if (this.table !== undefined || this.isStopped) return;
    this.table = table;
    this.resume();
    await this.begin(table, 2);
  }

  /**
   * Stops the once-a-minute cleanup while the store is idle, and resolves when no cleanup is running. If a cleanup is due, it runs first.
   * Otherwise an application that is never busy for a whole minute would never clean up.
   */
  pause(): Promise<void> {
    const { table, last } = this;
    clearInterval(this.timer);
    this.timer = undefined;
    const isDue = table !== undefined && performance.now() - last.beganAt >= PURGE_INTERVAL_MS;
    return isDue ? this.begin(table, Infinity) : last.ended;
  }

  resume(): void {
    const { table } = this;
    if (table === undefined || this.isStopped) return;
    this.timer ??= setInterval(() => void this.begin(table, Infinity), PURGE_INTERVAL_MS).unref();
  }

  stop(): void {
    this.isStopped = true;
    clearInterval(this.timer);
  }

  private begin(table: LeaseTable, maxSteps: number): Promise<void> {
    const ended = this.last.ended.then(() => this.run(table, maxSteps));
    this.last = { beganAt: performance.now(), ended };
    return ended;
  }

  /**
   * Runs one cleanup: scans the lease table page by page, and goes on while it finds unused rows. After a failed statement it stops, and
   * the next cleanup finds the same rows.
   */
  private async run(table: LeaseTable, maxSteps: number): Promise<void> {
    // The minimum number of pages that this cleanup scans. It grows with the number of locks taken since the last cleanup. Two pages are
    // added, because the scan may start near the end of the table, where a page is almost empty.
    const minSteps = 2 + (this.takes * ROWS_PER_TAKE) / ROWS_PER_STEP;
    this.takes = 0;
    let ends = 0;
    for (let steps = 1; steps <= maxSteps && ends < 2; steps += 1) {
      const deleted = await this.step(table).catch(() => undefined);
      if (deleted === undefined || (deleted === 0 && steps >= minSteps)) return;
      if (this.after === '') ends += 1;
    }
  }

  /** Scans the next page of the lease table, deletes the unused rows in it, and resolves to their number. */
  private step(table: LeaseTable): Promise<number> {
    return this.connection.do(async (run) => {
      const { rows } = await run(table.scan(this.after, ROWS_PER_STEP));
      // Skips any id that isn't a plain hash. The ids are put into SQL text, so a foreign row in the table could otherwise inject SQL.
      const ids = (some: typeof rows): string[] =>
        some.map((row) => String(row['id'])).filter((id) => /^\w+$/.test(id));
      const unused = ids(rows.filter((row) => row['unused'] === '1'));
      if (unused.length > 0) await run(table.purge(unused));
      this.after = rows.length < ROWS_PER_STEP ? '' : (ids(rows).at(-1) ?? '');
      return unused.length;
    });
  }
}
