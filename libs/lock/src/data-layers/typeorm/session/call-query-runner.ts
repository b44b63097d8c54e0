import { wrapMethod } from '../../../utils/wrap-method.js';
import { LockConfigurationError } from '../../../contracts/lock-error.js';
import { statementsOf } from '../../../sql/sql-text-analysis.js';
import { handleRegistry } from '../../../transactions/handle-registry.js';
import { isEndEvent } from '../runners/deferred-end-events.js';
import { senderOf } from '../runners/query-forwarding.js';
import type { RunnerLink } from '../runners/runner-link.js';
import { hasQueryHooks } from '../internals/hook-detection.js';
import {
  runnerBehind,
  parametersOfQuery,
  textOfQuery,
  withQueryText,
  type Runner,
  type SubscriberEvent,
} from '../internals/private-members.js';
import type { PooledConnection } from '../pool/pooled-connection.js';

/** The statement that TypeORM sends in each of these methods of a `QueryRunner`. */
const STATEMENTS = {
  startTransaction: 'START TRANSACTION',
  commitTransaction: 'COMMIT',
  rollbackTransaction: 'ROLLBACK',
} as const;

/** One of the {@link STATEMENTS}, and the function that the lock runs instead of sending that statement. */
interface Replacement {
  readonly statement: string;
  readonly run: () => Promise<unknown>;
}

/**
 * Controls the application's real query runner, which has taken the connection of a locked call. The call uses this runner in the same way
 * as `dataSource.transaction()` would, so that all of the application's wrappers run. Only START TRANSACTION, COMMIT and ROLLBACK are
 * replaced, because the lock sends its own versions of those.
 *
 * The method and the subscribers never get this runner, because they could end the transaction with it. They get other runners, which share
 * its connection and can only begin and end savepoints.
 */
export class CallRunner {
  readonly runner: Runner;
  /**
   * The runner's `query` as it was before this class replaced it. It runs the application's wrappers, but skips the transaction's queue.
   */
  private readonly send: (sql: string, ...more: unknown[]) => Promise<unknown>;
  /** TypeORM's own runner. It differs from {@link runner} if that is a proxy or facade, whose methods can't be replaced. */
  private readonly inner: Runner;
  private readonly ownBroadcaster: Runner['broadcaster'];
  private readonly restoreQuery: (() => void) | undefined;
  private isRestored = false;
  /**
   * The error to throw if the application's wrapper of `startTransaction()` has requested a stricter isolation level than READ COMMITTED.
   * It is thrown only after `startTransaction()` has returned, so that no wrapper can catch it.
   */
  private refusal: Error | undefined;
  /**
   * The statements (START TRANSACTION, COMMIT, ROLLBACK) that TypeORM is about to send, each with the function that the library runs
   * instead. There can be two at once, because a lost lock is rolled back even while the hooks of the start or commit still run.
   */
  private replacements: readonly Replacement[] = [];

  /**
   * Takes control of the query runner that has a locked call's connection, by intercepting its `query` method.
   *
   * @param broadcast - sends a transaction event, such as `afterTransactionStart`, to TypeORM's subscribers
   */
  constructor(
    private readonly link: RunnerLink,
    private readonly connection: PooledConnection,
    private readonly broadcast: (event: SubscriberEvent) => Promise<void>,
  ) {
    const runner = (this.runner = connection.runner as unknown as Runner);
    const inner = (this.inner = runnerBehind(runner));
    this.ownBroadcaster = inner.broadcaster;
    this.send = runner.query.bind(runner);
    if (inner === runner)
      this.restoreQuery = wrapMethod(runner, 'query', (_send, [sql, ...more]: [string]) =>
        this.receive(sql, more),
      );
    const handleTarget = { transaction: link.transaction };
    handleRegistry.set(runner, handleTarget).set(inner, handleTarget);
  }

  get isStartingOrCommitting(): boolean {
    return this.replacements.some(({ statement }) => statement !== STATEMENTS.rollbackTransaction);
  }

  /**
   * Calls a method of the query runner, such as `commitTransaction()`, so that the application's wrappers and subscribers run. When TypeORM
   * is about to send its COMMIT (or START TRANSACTION, or ROLLBACK), the function `instead` runs in its place.
   *
   * `instead` runs at most once. If a wrapper never lets TypeORM send the statement, `instead` runs after the method. An error of `instead`
   * is thrown even if a wrapper catches it.
   */
  async drive(method: keyof typeof STATEMENTS, instead: () => Promise<unknown>): Promise<void> {
    let running: Promise<unknown> | undefined;
    const run = (): Promise<unknown> => (running ??= instead());
    const replacement = { statement: STATEMENTS[method], run };
    this.replacements = [...this.replacements, replacement];
    if (this.link.source.dataSource.subscribers.length > 0) this.routeEvents();
    try {
      if (this.inner === this.runner) await this.runner[method]();
      else await this.replaceInDriver(replacement, () => this.runner[method]());
    } finally {
      this.replacements = this.replacements.filter((each) => each !== replacement);
    }
    await run();
    if (method === 'startTransaction' && this.refusal !== undefined) throw this.refusal;
  }

  /**
   * Gives the query runner its original `query` and `broadcaster` back, after the transaction's end. Does nothing while a
   * `startTransaction()`, `commitTransaction()` or `rollbackTransaction()` is running, because the library must still intercept that
   * method's statement.
   *
   * @param finished - how many of those running methods have already sent their statement, and so can be ignored
   */
  restore(finished = 0): void {
    if (this.replacements.length > finished) return;
    this.isRestored = true;
    this.restoreQuery?.();
    this.inner.broadcaster = this.ownBroadcaster;
  }

  private routeEvents(): void {
    const { broadcaster } = this.link.runner;
    const broadcast = (event: SubscriberEvent, ...more: []): Promise<void> => {
      // The library stops intercepting the runner's queries before `afterTransactionCommit` or `afterTransactionRollback`, because those
      // hooks may run a new transaction on this runner.
      if (isEndEvent(event)) this.restore(1);
      return event.includes('Transaction') ? this.broadcast(event) : broadcaster.broadcast(event, ...more);
    };
    this.inner.broadcaster = Object.assign(Object.create(broadcaster) as object, { broadcast });
  }

  /** Handles each query that TypeORM or the application's wrappers send through the runner. */
  private receive(query: string, more: unknown[]): Promise<unknown> {
    const { link, replacements } = this;
    const { transaction } = link;
    if (senderOf(this.runner) !== this.runner) return this.send(query, ...more);
    const sql = textOfQuery(query);
    const replacement = replacements.find(({ statement }) => statement === sql);
    if (replacement !== undefined)
      return hasQueryHooks(link.source, link.hasWrappedQuery)
        ? this.replaceInDriver(replacement, () => this.send(sql))
        : replacement.run();
    if (this.dropsIsolation(sql)) return Promise.resolve();
    if (!transaction.isOpen && transaction.frame === undefined) return this.send(query, ...more);
    return link.query(
      sql,
      (text) => this.send(withQueryText(query, text), ...more),
      (readOnly) => readOnly?.query(query, ...more) ?? this.send(query, ...more),
      undefined,
      parametersOfQuery(query, more[0]),
    );
  }

  /**
   * Whether `sql` is the SET TRANSACTION ISOLATION LEVEL of TypeORM's `startTransaction()`. That statement must not be sent, because the
   * library has already begun the transaction with READ COMMITTED. If it names a stricter level, this also stores an error in {@link
   * refusal}.
   */
  private dropsIsolation(sql: string): boolean {
    if (this.replacements[0]?.statement !== STATEMENTS.startTransaction || !sql.startsWith(SET_ISOLATION))
      return false;
    if (STRICTER.test(sql))
      this.refusal = new LockConfigurationError(OTHER_ISOLATION, { key: this.link.transaction.firstKey });
    return true;
  }

  /**
   * Replaces TypeORM's START TRANSACTION, COMMIT or ROLLBACK with the lock's own version, but only when the statement reaches `pg` or
   * `mysql2`. So the statement first passes the application's query hooks, such as `beforeQuery`. Such a hook may react to the statement,
   * or add to its text.
   */
  private async replaceInDriver(
    { statement, run }: Replacement,
    send: () => Promise<unknown>,
  ): Promise<unknown> {
    let running: Promise<unknown> | undefined;
    const stop = this.connection.intercept((query) => {
      const sql = textOfQuery(query);
      if (this.isRestored) return undefined;
      if (this.dropsIsolation(sql)) return Promise.resolve();
      return statementsOf(sql, this.link.family).includes(statement) ? (running = run()) : undefined;
    });
    try {
      await send();
    } catch (error) {
      // `running` is what the library has run in place of TypeORM's statement, such as its own COMMIT. If that has failed, TypeORM has
      // wrapped the error, and this `await` throws the original error instead.
      await running;
      // Errors of `rollbackTransaction()` are ignored. They are expected if a rollback hook sends a query, because the transaction may
      // already have failed.
      if (statement !== STATEMENTS.rollbackTransaction) throw error;
    } finally {
      stop();
    }
    return run();
  }
}

const STRICTER = /REPEATABLE|SERIALIZABLE/i;

const OTHER_ISOLATION =
  "The locked method has not run: your code or a library overrides TypeORM's QueryRunner.startTransaction(), and asks " +
  "there for a stricter isolation level than the READ COMMITTED of a locked call's transaction. Remove the stricter " +
  'level from that override. If the method needs it, use sqlLock() or redisLock() with { transaction: false }, and ' +
  'call dataSource.transaction(…) inside the method.';

const SET_ISOLATION = 'SET TRANSACTION ISOLATION LEVEL ';
