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
   * Set if a wrapper has requested a stricter isolation level. The error is thrown after `startTransaction()`, where no wrapper can catch
   * it.
   */
  private refusal: Error | undefined;
  /**
   * One entry for each of `startTransaction()`, `commitTransaction()` and `rollbackTransaction()` that {@link drive} is running. There can
   * be two, because a lost lock is rolled back even while the hooks of its start or commit still run.
   */
  private replacements: readonly Replacement[] = [];

  /** @param broadcast - broadcasts a transaction event to the subscribers */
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
   * Calls a method of the runner, such as `commitTransaction()`, and runs `instead` in place of the statement that TypeORM would send.
   * `instead` runs at most once. If a wrapper skips the statement, `instead` runs afterwards. No wrapper can hide an error of `instead`.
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
   * Turns the runner into an ordinary runner again after the end of the transaction. Does nothing while a running `startTransaction()`,
   * `commitTransaction()` or `rollbackTransaction()` may still send its statement.
   *
   * @param finished - how many of the running methods have already sent their statement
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
      // The runner gets its own `query` back before `afterTransactionCommit` or `afterTransactionRollback`, because those hooks may run a
      // transaction of their own on it.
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
   * Whether this is a SET TRANSACTION ISOLATION LEVEL from `startTransaction()`. That statement is dropped, because the lock has already
   * begun the transaction with READ COMMITTED. A stricter level sets {@link refusal}.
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
      // If the lock's own version of the statement, such as its COMMIT, has failed, TypeORM has wrapped that error. This `await` throws the
      // original one.
      await running;
      // An error during a rollback is ignored, because a hook's own statement fails in a transaction that has already failed.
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
