import { wrapMethod } from '../../../utils/wrap-method.js';
import { LockConfigurationError } from '../../../contracts/lock-error.js';
import { statementsOf } from '../../../sql/statements.js';
import { handleRegistry } from '../../../transactions/handle-registry.js';
import { isEndEvent } from '../runners/deferred-end-events.js';
import { senderOf } from '../runners/query-forwarding.js';
import type { RunnerLink } from '../runners/runner-link.js';
import { hasQueryHooks } from '../internals/hooks.js';
import {
  runnerBehind,
  parametersOfQuery,
  textOfQuery,
  withQueryText,
  type Runner,
  type SubscriberEvent,
} from '../internals/private-members.js';
import type { PooledConnection } from '../pool/pooled-connection.js';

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
  private readonly send: (sql: string, ...more: unknown[]) => Promise<unknown>;
  /** Differs from {@link runner} if that is a proxy or facade. The methods of those can't be replaced. */
  private readonly inner: Runner;
  private readonly ownBroadcaster: Runner['broadcaster'];
  private readonly restoreQuery: (() => void) | undefined;
  private isRestored = false;
  /** Set if a wrapper has asked for a stricter isolation level. It is thrown after the start, where no wrapper can catch it. */
  private refusal: Error | undefined;
  /** One per running method. A lost lock is rolled back while the hooks of its start or commit still run. */
  private replacements: readonly Replacement[] = [];

  /** @param tell - tells the subscribers of an event */
  constructor(
    private readonly link: RunnerLink,
    private readonly connection: PooledConnection,
    private readonly tell: (event: SubscriberEvent) => Promise<void>,
  ) {
    const runner = (this.runner = connection.runner as unknown as Runner);
    const inner = (this.inner = runnerBehind(runner));
    this.ownBroadcaster = inner.broadcaster;
    this.send = runner.query.bind(runner);
    if (inner === runner)
      this.restoreQuery = wrapMethod(runner, 'query', (_send, [sql, ...more]: [string]) =>
        this.receive(sql, more),
      );
    const carried = { transaction: link.transaction };
    handleRegistry.set(runner, carried).set(inner, carried);
  }

  get isStartingOrCommitting(): boolean {
    return this.replacements.some(({ statement }) => statement !== STATEMENTS.rollbackTransaction);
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
      if (this.inner === this.runner) await this.runner[method]();
      else await this.replaceInDriver(replacement, () => this.runner[method]());
    } finally {
      this.replacements = this.replacements.filter((each) => each !== replacement);
    }
    await run();
    if (method === 'startTransaction' && this.refusal !== undefined) throw this.refusal;
  }

  /**
   * Makes it an ordinary runner again after the end of the transaction, unless a method may still send its statement.
   *
   * @param finished - how many of the running methods have sent theirs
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
      // These hooks may run a transaction of their own on it.
      if (isEndEvent(event)) this.restore(1);
      return event.includes('Transaction') ? this.tell(event) : broadcaster.broadcast(event, ...more);
    };
    this.inner.broadcaster = Object.assign(Object.create(broadcaster) as object, { broadcast });
  }

  /** Takes what TypeORM and the wrappers send through the runner. */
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

  /** The lock has begun the transaction with READ COMMITTED already. */
  private dropsIsolation(sql: string): boolean {
    if (this.replacements[0]?.statement !== STATEMENTS.startTransaction || !sql.startsWith(SET_ISOLATION))
      return false;
    if (STRICTER.test(sql))
      this.refusal = new LockConfigurationError(OTHER_ISOLATION, { key: this.link.transaction.firstKey });
    return true;
  }

  /** Lets TypeORM's statement get as far as the driver, because a hook may act on it, or add to its text. */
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

const STRICTER = /REPEATABLE|SERIALIZABLE/i;

const OTHER_ISOLATION =
  "The locked method has not run: your code or a library overrides TypeORM's QueryRunner.startTransaction(), and asks " +
  "there for a stricter isolation level than the READ COMMITTED of a locked call's transaction. Remove the stricter " +
  'level from that override. If the method needs it, use sqlLock() or redisLock() with { transaction: false }, and ' +
  'call dataSource.transaction(…) inside the method.';

const SET_ISOLATION = 'SET TRANSACTION ISOLATION LEVEL ';
