/**
 * Stores the records of scheduled jobs' runs for `sqlLock()`, in the table that `sql/job-table.ts` describes.
 *
 * - **The store has a connection of its own**, so a slow or failing statement delays no lock. The connection is open only while records are
 *   read or written, and nothing is sent by a timer. So an application without jobs never opens it, and a serverless database can pause.
 * - **The first job that runs creates the table.** Listing the records never does. A failure is not remembered, so a table or privilege
 *   that is added later works at once.
 */
import type { JobStore, StoredText } from '../../contracts/internal/job-store.js';
import { LockConfigurationError, LockError, LockUnavailableError } from '../../contracts/lock-error.js';
import { errorText } from '../../sql/database-errors.js';
import { JOB_TABLE, recordOf, type JobTable } from '../../sql/job-table.js';
import { failureIn, type SqlDriver } from './drivers/driver.js';
import { IdleTimer } from './idle-timer.js';
import { SerialConnection, type Run } from './serial-connection.js';
import { tableAdvice, type TableSettings } from './table-setup.js';

/**
 * The longest time for which the connection stays open while unused. An open dashboard polls more often than
 * this, so it keeps its connection.
 */
const MAX_IDLE_MS = 5_000;

/** The least time between two deletions of expired job records by one process. */
const PURGE_INTERVAL_MS = 3_600_000;

/** The options of `sqlLock()` that the store for job records needs. All durations are milliseconds. */
interface JobSettings extends TableSettings {
  readonly timeout: number;
  readonly idleTimeout: number;
}

type Work<T> = (table: JobTable, run: Run) => Promise<T>;

export class SqlJobStore implements JobStore {
  private readonly connection: SerialConnection;
  private readonly idle: IdleTimer;
  /** The table, once a statement has shown that it exists. It is reset when a statement finds it missing. */
  private table: JobTable | undefined;
  /** Why this process could not create the table, when it last tried. */
  private refusal: LockConfigurationError | undefined;
  private purgedAt = -Infinity;

  constructor(
    private readonly driver: SqlDriver,
    private readonly settings: JobSettings,
  ) {
    this.connection = new SerialConnection(driver, settings.timeout);
    this.idle = new IdleTimer(Math.min(settings.idleTimeout, MAX_IDLE_MS), () => this.connection.rest());
  }

  read(id: string): Promise<StoredText> {
    return this.withCreatedTable(async (table, run) => recordOf((await run(table.read(id))).rows[0]));
  }

  /**
   * Returns all job records. If their table is missing, the list is empty, because the table is created only when the first job runs. But a
   * missing table throws if `createTable` is off, or if creating the table has failed.
   */
  list(): Promise<readonly StoredText[]> {
    return this.withTable(
      async (table, run) => (await run(table.list())).rows.map(recordOf),
      () => (this.refusal === undefined ? Promise.resolve([]) : Promise.reject(this.refusal)),
    );
  }

  async replace(
    id: string,
    expected: string | undefined,
    text: string | undefined,
    keepFor: number,
  ): Promise<boolean> {
    const isReplaced = await this.withCreatedTable(async (table, run) => {
      if (expected !== undefined) return (await run(table.replace(id, expected, text, keepFor))).count > 0;
      if (text !== undefined) return (await run(table.add(id, text, keepFor))).count > 0;
      return recordOf((await run(table.read(id))).rows[0]).text === undefined;
    });
    this.purgeIfDue();
    return isReplaced;
  }

  close(): void {
    this.idle.stop();
    this.connection.close();
  }

  private purgeIfDue(): void {
    if (performance.now() - this.purgedAt < PURGE_INTERVAL_MS) return;
    this.purgedAt = performance.now();
    this.withCreatedTable((table, run) => run(table.purge())).catch(() => undefined);
  }

  private withCreatedTable<T>(work: Work<T>): Promise<T> {
    return this.withTable(work, async (table, run) => {
      try {
        await run(table.create());
      } catch (error) {
        // If CREATE TABLE fails, the work is tried anyway. On PostgreSQL, that statement fails when another process creates the table at
        // the same time.
        return work(table, run).catch(() => {
          if (!this.isLasting(error)) throw error;
          throw (this.refusal = this.unusable("can't create", table, error));
        });
      }
      return work(table, run);
    });
  }

  /**
   * @param whenMissing - runs in place of `work` if the table is missing and the option `createTable` is on
   */
  private async withTable<T>(work: Work<T>, whenMissing: Work<T>): Promise<T> {
    const { strategy, timeout } = this.settings;
    const askedAt = performance.now();
    this.idle.beginOperation();
    try {
      return await this.connection.do(async (run) => {
        // Fails work that has already spent its `timeout` in the connection's queue. While another session locks the table, each queued
        // operation would otherwise wait for the timeouts of all operations before it.
        if (performance.now() - askedAt > timeout) throw new Error(`no answer within ${timeout} ms`);
        const table = this.table ?? (await this.locate(run));
        return this.attempt(table, (statement) => run(table.guard(statement)), work, whenMissing).catch(
          (error: unknown) => {
            throw this.isLasting(error) ? this.unusable("can't use", table, error) : error;
          },
        );
      });
    } catch (cause) {
      if (cause instanceof LockError) throw cause;
      const reason = `a statement for the table ${JOB_TABLE} failed: ${errorText(cause).replace(/\.$/, '')}.`;
      throw new LockUnavailableError(reason, { strategy, cause });
    } finally {
      this.idle.endOperation();
    }
  }

  private async attempt<T>(table: JobTable, run: Run, work: Work<T>, whenMissing: Work<T>): Promise<T> {
    const mayExist = this.table !== undefined || !table.find || (await run(table.find())).rows.length > 0;
    try {
      if (mayExist) {
        const result = await work(table, run);
        this.table = table;
        this.refusal = undefined;
        return result;
      }
    } catch (error) {
      if (failureIn(this.driver, error) !== 'no table') throw error;
      this.table = undefined;
    }
    if (!this.settings.createTable) throw this.unusable('has createTable: false, and misses', table);
    return whenMissing(table, run);
  }

  /** Returns the table of job records, which is in the same schema as the lease table. It doesn't check that the table exists. */
  private async locate(run: Run): Promise<JobTable> {
    const { driver, settings } = this;
    const schema = settings.schema ?? (await run(driver.findSchema)).rows[0]?.['home'];
    if (typeof schema === 'string') return driver.jobTableIn(schema);
    throw new LockConfigurationError(
      `sqlLock has no place for its table ${JOB_TABLE}. Name a database in the url, and a schema that exists in the option schema.`,
      { strategy: settings.strategy },
    );
  }

  /**
   * Whether the error means that the table is missing or has the wrong columns, or that the user lacks a privilege on it. Only a migration
   * helps then, and a retry doesn't.
   */
  private isLasting(error: unknown): boolean {
    const failure = failureIn(this.driver, error);
    return failure === 'schema' || failure === 'no table';
  }

  private unusable(problem: string, { path }: JobTable, cause?: unknown): LockConfigurationError {
    const { strategy } = this.settings;
    return new LockConfigurationError(
      `sqlLock ${problem} the table ${path}${cause === undefined ? '' : `: ${errorText(cause)}`}. ` +
        tableAdvice(this.driver, '--jobs', path, this.settings),
      { strategy, cause },
    );
  }
}
