/** A database connection of `sqlLock()` with its queue of work, its timeouts and its reconnects. */
import { within } from '../leases/store-wrapper.js';
import { failureIn, type SqlConnection, type SqlDriver, type SqlResult } from './drivers/driver.js';

/** Sends one statement. */
export type Run = (statement: string) => Promise<SqlResult>;

/** How often a statement runs that the database undoes because of other ones. */
const MAX_TRIES = 5;

/** The most items of a batch. It keeps a statement below a megabyte. */
const MAX_BATCH = 200;

/** The first login after a rest may take this many timeouts, because the database may have paused meanwhile. */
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
 * One connection, and the jobs that wait for it. They run in order. A broken connection is replaced at the next job, and each step of
 * a retry has the whole `timeout`. If a connection is open but silent, its job fails after `timeout`, and it is replaced.
 */
export class SerialConnection {
  private connection: SqlConnection | undefined;
  private jobs: Job[] = [];
  private isWorking = false;
  private isClosed = false;
  /** True from a rest until the next login. */
  private isResting = false;
  /** When the last login began. */
  private loginAt = -Infinity;
  /** Ends the statement on its way. */
  private interrupt: ((error: Error) => void) | undefined;

  /** @param timeout - milliseconds that the database has for a login, and for a statement */
  constructor(
    private readonly driver: SqlDriver,
    private readonly timeout: number,
  ) {}

  /** Runs work in its turn. Each of its statements may run twice. */
  do<T>(work: (run: Run) => Promise<T>): Promise<T> {
    return new Promise((resolve, reject) => {
      this.jobs.push({ work: (run) => work(run).then(resolve), reject, askedAt: performance.now() });
      if (!this.isWorking) void this.work();
    });
  }

  /**
   * Returns a function whose calls share one job while that waits for its turn. So the number of statements doesn't grow with
   * the number of locks, and a single call waits for nothing.
   *
   * @param work - resolves to a function that finds the result of an item
   */
  batched<Item, Result>(
    work: (items: readonly Item[], run: Run) => Promise<(item: Item) => Result>,
  ): (item: Item) => Promise<Result> {
    let open: Batch<Item, Result> | undefined;
    return async (item) => {
      // A batch from before a login fails with that, which a later item must not.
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

  /** Ends the connection after the jobs that wait for it. The next job opens another. */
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
   * Fails the jobs that wait, because each would otherwise wait as long again. A job that came after the login began is spared,
   * since the server may be back by then, unless it has waited half a timeout.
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
        // An old connection may have died unnoticed, or may lead to the former primary. A silent server gets no second try.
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
      // A driver may forget the statement of a connection that we have ended. Its own error comes first, and tells more.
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
