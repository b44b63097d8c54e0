/** A database connection of `sqlLock()` with its queue of work, its timeouts and its reconnects. */
import { within } from '../leases/store-wrapper.js';
import { failureIn, type SqlConnection, type SqlDriver, type SqlResult } from './drivers/driver.js';

/** Sends one statement. */
export type Run = (statement: string) => Promise<SqlResult>;

/** The maximum number of tries for a statement that the database rolls back because of a conflict with another one, such as a deadlock. */
const MAX_TRIES = 5;

/** The maximum number of lock operations that are combined into one SQL statement. It keeps a statement below a megabyte. */
const MAX_BATCH = 200;

/**
 * After the connection was closed for being idle, the next login may take this many times the `timeout`, because a serverless database may
 * have paused, and needs time to wake up.
 */
const TIMEOUTS_TO_WAKE = 3;

interface Job {
  readonly work: (run: Run) => Promise<void>;
  readonly reject: (error: unknown) => void;
  readonly askedAt: number;
}

interface Batch<Item, Result> {
  readonly items: Item[];
  readonly done: Promise<(item: Item) => Result>;
  readonly loginAt: number;
}

/**
 * One database connection with a queue of work, which runs in order.
 *
 * If the connection is found broken, a new one is opened and the statement is repeated. The login and the repeated statement each get the
 * full `timeout`. If the database doesn't respond within `timeout`, the running work fails, and the connection is replaced.
 */
export class SerialConnection {
  private connection: SqlConnection | undefined;
  private jobs: Job[] = [];
  private isWorking = false;
  private isClosed = false;
  /** True from when the connection was closed for being idle until the next login. */
  private isResting = false;
  /** When the last login began. */
  private loginAt = -Infinity;
  /** Rejects the wait for the running statement or login at once, with the given error. */
  private interrupt: ((error: Error) => void) | undefined;

  /**
   * Creates the queue of work. The database connection opens when the first work runs.
   *
   * @param timeout - the time limit in milliseconds for a login, and for each statement
   */
  constructor(
    private readonly driver: SqlDriver,
    private readonly timeout: number,
  ) {}

  /**
   * Queues work, and runs it when the connection is free. Each of its statements must be safe to run twice, because a statement is sent
   * again after a lost connection.
   */
  do<T>(work: (run: Run) => Promise<T>): Promise<T> {
    return new Promise((resolve, reject) => {
      this.jobs.push({ work: (run) => work(run).then(resolve), reject, askedAt: performance.now() });
      if (!this.isWorking) void this.work();
    });
  }

  /**
   * Returns a function that batches its calls: all items that arrive while the connection is busy are passed to one run of `work`. So the
   * number of statements doesn't grow with the number of locks. If the connection is free, an item runs at once.
   *
   * @param work - resolves to a function that finds the result of an item
   */
  batched<Item, Result>(
    work: (items: readonly Item[], run: Run) => Promise<(item: Item) => Result>,
  ): (item: Item) => Promise<Result> {
    let open: Batch<Item, Result> | undefined;
    return async (item) => {
      // Adds the item to the batch that is waiting for the connection, unless a login to the database has begun since that batch was
      // queued. If that login fails, the whole batch fails. A later item deserves its own attempt to log in, so it starts a new batch.
      if (open?.loginAt === this.loginAt && open.items.length < MAX_BATCH) {
        open.items.push(item);
        return (await open.done)(item);
      }
      const items = [item];
      if (!this.isWorking) return (await this.do((run) => work(items, run)))(item);
      const seal = (): void => {
        if (open?.items === items) open = undefined;
      };
      const done = this.do((run) => {
        seal();
        return work(items, run);
      });
      open = { items, done, loginAt: this.loginAt };
      return (await done.finally(seal))(item);
    };
  }

  /** Closes the idle connection, after the work that is already queued. The next work opens a new connection. */
  rest(): void {
    this.do(() => {
      this.isResting ||= this.connection !== undefined;
      this.drop();
      return Promise.resolve();
    }).catch(() => undefined);
  }

  close(): void {
    this.isClosed = true;
    this.drop();
    this.interrupt?.(closedError());
  }

  private async work(): Promise<void> {
    this.isWorking = true;
    for (let job = this.jobs.shift(); job !== undefined; job = this.jobs.shift()) {
      try {
        await job.work(this.run);
      } catch (error) {
        job.reject(error);
        if (this.connection === undefined) this.shareFailure(error);
      }
    }
    this.isWorking = false;
  }

  /**
   * After the connection has failed, rejects the queued work with the same error. Otherwise each piece of work would wait for a timeout of
   * its own.
   *
   * Recent work stays queued, because the server may be back by the time it runs. Work is recent if it was queued after the last login
   * began, and less than half a `timeout` ago.
   */
  private shareFailure(error: unknown): void {
    const until = Math.max(this.loginAt, performance.now() - this.timeout / 2);
    for (const job of this.jobs) if (job.askedAt <= until) job.reject(error);
    this.jobs = this.jobs.filter(({ askedAt }) => askedAt > until);
  }

  private readonly run: Run = async (statement) => {
    for (let tries = 1; ; tries += 1) {
      const isNew = this.connection === undefined;
      const sentAt = performance.now();
      try {
        return await this.limited((this.connection ?? (await this.open())).run(statement));
      } catch (error) {
        const failure = failureIn(this.driver, error);
        if (failure === 'conflict' && tries < MAX_TRIES) continue;
        if (failure !== undefined && failure !== 'read-only') throw error;
        this.drop();
        // The statement is retried on a new connection only if it failed quickly, on a connection that was already open. That connection
        // may have died unnoticed, or may lead to the former primary after a failover. A server that didn't respond in time gets no second
        // try.
        if (isNew || performance.now() - sentAt > this.timeout / 2) throw error;
      }
    }
  };

  private async open(): Promise<SqlConnection> {
    if (this.isClosed) throw closedError();
    this.loginAt = performance.now();
    const connection = this.driver.open(this.timeout, () => {
      if (this.connection !== connection) return;
      const { interrupt } = this;
      this.drop();
      // Rejects the running statement, because a driver may never settle it once the connection is ended. `setImmediate` lets the driver's
      // own error come first, which tells more.
      setImmediate(() => interrupt?.(new Error('the connection was closed')));
    });
    this.connection = connection;
    const timeout = this.isResting ? TIMEOUTS_TO_WAKE * this.timeout : this.timeout;
    this.isResting = false;
    await this.limited(connection.opened, timeout).catch((error: unknown) => {
      this.drop();
      throw error;
    });
    return connection;
  }

  private limited<T>(response: Promise<T>, timeout = this.timeout): Promise<T> {
    return within(response, timeout, (interrupt) => (this.interrupt = interrupt));
  }

  private drop(): void {
    const { connection } = this;
    this.connection = undefined;
    connection?.end();
  }
}

function closedError(): Error {
  return new Error('the strategy is closed');
}
