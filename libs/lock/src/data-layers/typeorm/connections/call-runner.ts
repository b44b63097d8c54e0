import { statementsOf } from '../../../sql/statements.js';
import { carriers } from '../../../transactions/carriers.js';
import type { RunnerLink } from '../joining/runner-link.js';
import { hasQueryHooks } from '../hooks.js';
import { shadow, textOfQuery, withQueryText, type Runner, type SubscriberEvent } from '../private-members.js';
import type { PooledConnection } from './connections.js';

/** The statement that TypeORM sends in each of these methods. */
const STATEMENTS = {
  startTransaction: 'START TRANSACTION',
  commitTransaction: 'COMMIT',
  rollbackTransaction: 'ROLLBACK',
} as const;

/** One of those statements, and what the lock does instead. */
interface Replacement {
  readonly statement: string;
  readonly run: () => Promise<unknown>;
}

/**
 * The application's own query runner, which has taken the connection of a call. The call drives it as `dataSource.transaction()` does,
 * so that all its wrappers run. Only the three statements above are replaced, because the lock has its own.
 *
 * The method and the subscribers never get this runner, because they could end the transaction with it. They get joined runners.
 */
export class CallRunner {
  readonly runner: Runner;
  /** The runner's `query` with the application's wrappers, and without the gate. */
  readonly send: (sql: string, ...more: unknown[]) => Promise<unknown>;
  private readonly ownBroadcaster: Runner['broadcaster'];
  private readonly restoreQuery: () => void;
  /** One per running method. A lost lock is rolled back while the hooks of its start or commit still run. */
  private replacements: readonly Replacement[] = [];

  /** @param tell - tells the subscribers of an event */
  constructor(
    private readonly link: RunnerLink,
    private readonly connection: PooledConnection,
    private readonly tell: (event: SubscriberEvent) => Promise<void>,
  ) {
    const runner = (this.runner = connection.runner as unknown as Runner);
    this.ownBroadcaster = runner.broadcaster;
    this.send = runner.query.bind(runner);
    this.restoreQuery = shadow(runner, 'query', (sql, ...more) => this.receive(sql, more));
    carriers.set(runner, { transaction: link.transaction });
  }

  /**
   * Calls a method of the runner, with `instead` in place of its statement. `instead` runs at most once. If a wrapper skips it, it
   * runs afterwards, and no wrapper can hide its error.
   */
  async drive(method: keyof typeof STATEMENTS, instead: () => Promise<unknown>): Promise<void> {
    let running: Promise<unknown> | undefined;
    const run = (): Promise<unknown> => (running ??= instead());
    const replacement = { statement: STATEMENTS[method], run };
    this.replacements = [...this.replacements, replacement];
    if (this.link.source.dataSource.subscribers.length > 0) this.routeEvents();
    try {
      await this.runner[method]();
    } finally {
      this.replacements = this.replacements.filter((each) => each !== replacement);
    }
    await run();
  }

  /**
   * Makes it an ordinary runner again after the end of the transaction, unless a method may still send its statement.
   *
   * @param finished - how many of the running methods have sent theirs
   */
  restore(finished = 0): void {
    if (this.replacements.length > finished) return;
    this.restoreQuery();
    this.runner.broadcaster = this.ownBroadcaster;
  }

  private routeEvents(): void {
    const { broadcaster } = this.link.runner;
    const broadcast = (event: SubscriberEvent, ...more: []): Promise<void> => {
      // These hooks may run a transaction of their own on it.
      if (event === 'AfterTransactionCommit' || event === 'AfterTransactionRollback') this.restore(1);
      return event.includes('Transaction') ? this.tell(event) : broadcaster.broadcast(event, ...more);
    };
    this.runner.broadcaster = Object.assign(Object.create(broadcaster) as object, { broadcast });
  }

  /** Takes what TypeORM and the wrappers send through the runner. */
  private receive(query: string, more: unknown[]): Promise<unknown> {
    const { link, replacements } = this;
    const { transaction } = link;
    const sql = textOfQuery(query);
    const replacement = replacements.find(({ statement }) => statement === sql);
    if (replacement !== undefined)
      return hasQueryHooks(link.source, link.hasWrappedQuery)
        ? this.showToHooks(replacement)
        : replacement.run();
    // The lock has chosen READ COMMITTED.
    if (replacements[0]?.statement === STATEMENTS.startTransaction && sql.startsWith(SET_ISOLATION))
      return Promise.resolve();
    if (!transaction.isOpen && transaction.frame === undefined) return this.send(query, ...more);
    return link.query(
      sql,
      (text) => this.send(withQueryText(query, text), ...more),
      (readOnly) => readOnly?.query(query, ...more) ?? this.send(query, ...more),
    );
  }

  /** Sends TypeORM's statement as far as the driver, because a hook may act on it, or add to its text. */
  private async showToHooks({ statement, run }: Replacement): Promise<unknown> {
    let running: Promise<unknown> | undefined;
    const stop = this.connection.intercept((query) =>
      statementsOf(textOfQuery(query), this.link.family).includes(statement) ? (running = run()) : undefined,
    );
    try {
      await this.send(statement);
    } catch (error) {
      // TypeORM has wrapped the error of the lock.
      await running;
      // A hook's own statement fails in a transaction that has failed.
      if (statement !== STATEMENTS.rollbackTransaction) throw error;
    } finally {
      stop();
    }
    return run();
  }
}

const SET_ISOLATION = 'SET TRANSACTION ISOLATION LEVEL ';
