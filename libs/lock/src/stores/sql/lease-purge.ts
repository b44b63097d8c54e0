import { randomBytes } from 'node:crypto';
import type { LeaseTable } from '../../sql/lease-table.js';
import type { SerialConnection } from './serial-connection.js';

const PURGE_INTERVAL_MS = 60_000;

/** The rows that one step looks at. Locks wait for their connection meanwhile. */
const ROWS_PER_STEP = 500;

/** The rows that a purge looks at for each lock that this process took. With 4, at most about a quarter of all rows is overdue. */
const ROWS_PER_TAKE = 4;

/**
 * Deletes unused rows of the lease table at the pace at which rows come. It walks round the table in the order of the ids, so the table
 * needs no second index, which every renewal would have to update. Every process does this, each from a random place.
 */
export class LeasePurge {
  private after = randomBytes(4).toString('hex');
  private takes = 0;
  /** Undefined until startup. */
  private table: LeaseTable | undefined;
  private timer: NodeJS.Timeout | undefined;
  private last = { beganAt: 0, ended: Promise.resolve() };
  private isStopped = false;

  constructor(private readonly connection: SerialConnection) {}

  recordTake(): void {
    this.takes += 1;
  }

  /** Purges once a minute. Resolves after a first, short purge, which is all that a script has time for. */
  async start(table: LeaseTable): Promise<void> {
    if (this.table !== undefined || this.isStopped) return;
    this.table = table;
    this.resume();
    await this.begin(table, 2);
  }

  /** Stops the timer, and resolves when no purge runs. A due one runs first, because short uses may never reach the timer. */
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

  /** Goes on while it finds unused rows. After a failure, the next purge finds the same ones. */
  private async run(table: LeaseTable, maxSteps: number): Promise<void> {
    // Two, because the first may begin at the end of the table.
    const minSteps = 2 + (this.takes * ROWS_PER_TAKE) / ROWS_PER_STEP;
    this.takes = 0;
    let ends = 0;
    for (let steps = 1; steps <= maxSteps && ends < 2; steps += 1) {
      const deleted = await this.step(table).catch(() => undefined);
      if (deleted === undefined || (deleted === 0 && steps >= minSteps)) return;
      if (this.after === '') ends += 1;
    }
  }

  /** Resolves to the number of rows that it deleted. */
  private step(table: LeaseTable): Promise<number> {
    return this.connection.do(async (run) => {
      const { rows } = await run(table.scan(this.after, ROWS_PER_STEP));
      // Only digests get into a statement, whatever the table has.
      const ids = (some: typeof rows): string[] =>
        some.map((row) => String(row['id'])).filter((id) => /^\w+$/.test(id));
      const unused = ids(rows.filter((row) => row['unused'] === '1'));
      if (unused.length > 0) await run(table.purge(unused));
      this.after = rows.length < ROWS_PER_STEP ? '' : (ids(rows).at(-1) ?? '');
      return unused.length;
    });
  }
}
