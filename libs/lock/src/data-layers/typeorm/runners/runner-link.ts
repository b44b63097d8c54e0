/**
 * The base class of the two classes that send a transaction's SQL through TypeORM: `LockLink` for a transaction that a locked call began,
 * and `ApplicationLink` for one that the application began. It has what both share: the checks and the queue for queries, the events of
 * nested transactions, and session settings such as a tenant's id.
 */
import { Readable } from 'node:stream';
import { promisify } from 'node:util';
import type { Statement } from '../../../contracts/data-layer.js';
import { LockConfigurationError, type LockLostError } from '../../../contracts/lock-error.js';
import { callsAround } from '../../../core/call/holding-call.js';
import { isRefusal } from '../../../sql/mysql-family/mysql-family-dialect.js';
import { mayChangeSession, SessionChanges } from '../../../sql/session-changes.js';
import type { SqlFamily } from '../../../sql/sql-text-analysis.js';
import { handleRegistry } from '../../../transactions/handle-registry.js';
import { effectOf } from '../../../sql/statement-effects.js';
import { refuseStricterIsolation } from '../../../transactions/guards/isolation-levels.js';
import type { Level } from '../../../transactions/state/transaction-level.js';
import { Transaction } from '../../../transactions/state/transaction.js';
import type { Link } from '../../../transactions/state/transaction-link.js';
import { QueueingGate, textOf, type GatedLink } from '../../../transactions/query-gate.js';
import { runThroughHandle } from '../../../transactions/tenants/setting-owners.js';
import { settingsChainOf } from '../../../transactions/tenants/setting-values.js';
import { TransactionSettings, type Origin } from '../../../transactions/tenants/transaction-settings.js';
import type { Snapshot } from '../../../transactions/guards/stale-snapshot.js';
import { isJoined, type DataSourceRecord } from '../internals/data-source-record.js';
import { hasStartSubscribers, isWrapped } from '../internals/hook-detection.js';
import { checkIsolationName, type Runner, type SubscriberEvent } from '../internals/private-members.js';
import { HookSettings } from './session-settings.js';
import { managerContextsOf } from './manager-contexts.js';
import { DeferredEndEvents, type RunnerCommit, type BroadcastEnd } from './deferred-end-events.js';
import { RawSavepoints, RawLevels } from '../../../transactions/state/raw-savepoints.js';
import { InheritedData } from './runner-data.js';
import { onStandIn, replayStartSubscribers } from './start-hook-stand-in.js';

/**
 * Watches the connection of a transaction that has taken a lock or written a fencing token in the database, to notice when the transaction
 * is lost. `LockSession` implements it.
 */
export interface ConnectionGuard {
  /** The name of the lock's strategy, for errors. */
  readonly strategy: string | undefined;
  /** Reports the loss to each lock that is held in this transaction, so that the locked methods' signals abort. */
  tellLoss(loss: LockLostError): void;
  /** Sends a query, and checks by its response that the server still holds the transaction. */
  send<T>(query: () => Promise<T>): Promise<T>;
  watch(stream: Readable): void;
  /** Called after a savepoint's rollback, which frees the database locks that were taken inside that savepoint. */
  undone(): void;
  /** Called before the rollback. Waits for the running query, and ends that query if it takes too long. */
  stop(): Promise<void>;
  /** Stops watching the connection of an application's transaction, and restores what the library has changed on it. */
  leave(): Promise<void>;
}

/** Lends a transaction's connection to subscribers after the transaction's end: see `pool/end-hook-connection.ts`. */
export interface ConnectionLender {
  readonly runner: Runner | undefined;
  lend(): Runner | undefined;
  takeBack(runner: object): boolean;
}

/** Sends the SQL of one transaction on a TypeORM query runner. Either a locked call or the application has begun that transaction. */
export abstract class RunnerLink implements GatedLink<Runner> {
  readonly kind = 'runner';
  readonly releasesBeforeRollback = true;
  readonly transaction: Transaction;
  readonly gate: QueueingGate<Runner> = new QueueingGate(this);
  abstract readonly begunBy: Link['begunBy'];
  /**
   * Watches the connection for the loss of the transaction. Set once a locked call with `typeormLock()` or `transaction: true` uses the
   * transaction.
   */
  guard: ConnectionGuard | undefined;
  /**
   * Tracks whether a REPEATABLE READ transaction took its snapshot before one of its locks. It would then miss what the lock's previous
   * holder wrote. Undefined for a transaction that the library has begun, because those use READ COMMITTED.
   */
  declare readonly snapshot?: Snapshot;
  /** The query runner that subscribers get as `event.queryRunner` for this transaction. */
  abstract readonly runner: Runner;
  /**
   * True if the application has replaced `createQueryRunner()` after startup with a function that returns its own runners. A test may do
   * that, to give all code one runner. The locked method's queries then use those runners, too.
   */
  hasOtherRunners = false;
  /** Set after the transaction's end. Lends its connection to hooks such as `afterTransactionCommit`. */
  ended: ConnectionLender | undefined;
  /**
   * Counts the queries and other operations that may have changed rows in this transaction. The lock statement reads the entity's row in
   * advance, and `lockedRow()` returns that copy only if this count hasn't changed since.
   *
   * The count becomes NaN, which equals nothing, once the application has the driver's connection and can send queries unseen.
   */
  uses = 0;
  /**
   * The savepoints that the application has begun with its own `SAVEPOINT` statements on PostgreSQL, since the newest lock in the database.
   * A query that fails inside one of them frees no lock, so the transaction can go on after a ROLLBACK TO. Undefined if there are none.
   */
  rawSavepoints?: RawSavepoints | undefined;
  readonly settings: TransactionSettings = new TransactionSettings(this);
  readonly hookSettings: HookSettings = new HookSettings(this);
  readonly inherited: InheritedData;
  /**
   * If a locked method creates a query runner and calls `startTransaction()`, that begins a savepoint. This maps the savepoint to that
   * runner, so that subscribers get the right `event.queryRunner`. Only each runner's outermost savepoint is recorded.
   */
  owners: WeakMap<Level, Runner> | undefined;
  /**
   * Whether subscribers may have collected events on {@link runner}, for example in its `data`, to publish them at the commit. If so, a
   * later `dataSource.transaction()` inside the locked method reuses that runner, so that all events are published in order.
   */
  hasEvents = false;
  readonly family: SqlFamily;
  protected deferredEnds: DeferredEndEvents | undefined;
  /** What statements have changed in the database session, such as its settings. Undefined until a statement may have done so. */
  protected sessionChanges: SessionChanges | undefined;
  /**
   * The transactions and savepoints in which a locked call has changed the database session, for example with `SET search_path`. If one of
   * them is rolled back, the application may never have reset that change, so the connection must be checked before it is reused.
   */
  private changingLevels: Set<Level> | undefined;
  /**
   * Tracks the savepoints that the application begins without the library: with its own `SAVEPOINT` statements, or with a nested
   * `startTransaction()` on its own runner. This tells which of those savepoints were rolled back.
   */
  readonly rawLevels = new RawLevels();

  constructor(
    readonly source: DataSourceRecord,
    key?: string,
  ) {
    this.transaction = new Transaction(this, key);
    this.family = source.family ?? 'postgres';
    this.inherited = new InheritedData(source);
  }

  /** Sends a query on the transaction's connection, without waiting in the queue. */
  protected abstract sendNow(sql: string): Promise<unknown>;

  /**
   * Called when a locked method has begun a transaction, as with `dataSource.transaction()`, and the library has turned it into the
   * savepoint `scope`. A subclass can then check for problems that a real transaction with this `isolation` would not have.
   */
  protected noteScope?(scope: Level, isolation: unknown): void;

  /** Resolves to the transaction's connection of `pg` or `mysql2`. */
  abstract connect(): Promise<unknown>;

  /** The runner that has taken the connection, with the application's wrappers. */
  get host(): Runner {
    return this.runner;
  }

  get hasWrappedQuery(): boolean {
    return isWrapped(this.host, 'query');
  }

  /**
   * Whether the application has wrapped the query runner's `commitTransaction()` or `release()`, for example to publish events from
   * `runner.data`. Such a wrapper runs only for the runner that has taken the connection, so it would miss events on any other runner.
   */
  get hasWrappedEnd(): boolean {
    return isWrapped(this.host, 'commitTransaction') || isWrapped(this.host, 'release');
  }

  /**
   * Whether the application's wrapper of `startTransaction()` must also run for each savepoint, because it may send `SET app.tenant_id`.
   *
   * The wrapper would run on a throwaway runner that is never committed or released (`start-hook-stand-in.ts`). So this is false if
   * `commitTransaction()` or `release()` is wrapped too: such a pair of wrappers may count open transactions, and would miscount.
   */
  private get needsStartWrapper(): boolean {
    return isWrapped(this.host, 'startTransaction') && !this.hasWrappedEnd;
  }

  /** The nesting depth: 1 in the transaction itself, and 1 more in each savepoint. */
  get depth(): number {
    return 1 + this.transaction.openSavepoints;
  }

  get lockedFamily(): SqlFamily | undefined {
    return this.guard && this.family;
  }

  get strategy(): string | undefined {
    return this.guard?.strategy;
  }

  tellLoss(loss: LockLostError): void {
    this.guard?.tellLoss(loss);
  }

  /**
   * Checks that the transaction is still open on MySQL or MariaDB, by sending a statement that does nothing. `LockSession` reads the answer
   * from the server's status in the response.
   */
  checkOpen(): Promise<unknown> {
    return this.send('DO 0');
  }

  checkBeforeCommit(): Promise<unknown> | undefined {
    return this.rawSavepoints?.awaitsRollback === true
      ? this.send('SELECT 1')
      : this.hookSettings.restoreSession();
  }

  send(sql: string): Promise<unknown> {
    return this.watchResponse(() => this.sendNow(sql));
  }

  /**
   * Sends a statement directly through `pg` or `mysql2`, for example to restore a session setting. TypeORM would run the application's
   * query hooks, and in a multi-tenant application those may send a `SET` of their own.
   */
  sendWithoutHooks(sql: string, parameters?: unknown): Promise<unknown> {
    return this.watchResponse(async () => {
      const client = (await this.connect()) as {
        query(sql: string, parameters: unknown, done: (error: unknown, response: unknown) => void): void;
      };
      return promisify(client.query.bind(client))(sql, parameters);
    });
  }

  async readOnly<T>(read: (runner: Runner) => Promise<T>): Promise<T> {
    const runner = this.source.createOwnRunner();
    try {
      return await readOnlyOn(
        (sql) => runner.query(sql),
        () => read(runner),
      );
    } finally {
      await runner.release();
    }
  }

  savepointUndone(): void {
    this.uses += 1;
    this.guard?.undone();
  }

  /**
   * Records that a query may change rows in this transaction, so that `lockedRow()` fetches its row again instead of returning the copy
   * that it got with the lock. Call this as soon as the application makes the query, even if the query is still queued, because a later
   * read must already see its effect.
   */
  noteUse(): void {
    this.uses += 1;
  }

  get origin(): Origin {
    return this.hookSettings.origin;
  }

  /**
   * Whether this savepoint was begun by the outermost `@Transactional()` method inside a locked call. That decorator normally joins an open
   * transaction, and creates no savepoint. Here it has begun one only because its package, such as `typeorm-transactional`, doesn't know of
   * the locked call's transaction.
   */
  mayHaveJoined(level: Level): boolean {
    if (
      this.begunBy !== 'lock' ||
      settingsChainOf(level).findLast(({ ownsSettings }) => ownsSettings) !== level
    )
      return false;
    return managerContextsOf(this.source).some(
      (context) => handleRegistry.get(Object(context.manager()) as object)?.savepoint === level,
    );
  }

  looksLikeCall(level: Level): boolean {
    return this.runnerAt(level) === this.runner;
  }

  /**
   * Runs hooks such as `afterTransactionStart` again before a nested locked method, which gets only a savepoint. A multi-tenant application
   * may set its tenant id in such a hook, and the nested method must get the same tenant id as in a transaction of its own.
   */
  beforeMethod(): Promise<void> | undefined {
    if (this.transaction.newestLevel === this.transaction.root) return undefined;
    if (!this.needsStartWrapper && !hasStartSubscribers(this.source)) return undefined;
    return this.settings.start
      .run((hasSetTenant) => this.runStartHooks(hasSetTenant))
      ?.then((hasOtherTenant) => {
        const [call] = callsAround();
        // The hooks may have set a different tenant id for this nested call. That is an error if the call has locked an entity's row
        // (`lease.row`), because that row was looked up with the outer call's tenant id.
        if (!hasOtherTenant || !call.holds.some(({ granted }) => Reflect.get(granted.lease, 'row'))) return;
        throw new LockConfigurationError(
          `${call.label} has another tenant than the call around it, whose tenant has locked its row. Make that call in outsideLocks().`,
          { key: call.keys[0] },
        );
      });
  }

  private runStartHooks(hasSetTenant: boolean): Promise<void> {
    const runner = this.source.createJoinedRunner?.(this.transaction) ?? this.runner;
    return this.hookSettings.runInnerHooks('AfterTransactionStart', () =>
      onStandIn(this, runner, async (standIn) => {
        await replayStartSubscribers(this.source, standIn, hasSetTenant);
        if (this.needsStartWrapper) await standIn.startTransaction();
      }),
    );
  }

  /**
   * Sets {@link hasEvents} if this statement may write, because subscribers may then collect an event on {@link runner} to publish at the
   * commit. Call this for each statement for which subscribers get that runner.
   */
  noteEvents(sql: string): void {
    if (this.hookSettings.hasStarted && this.source.dataSource.subscribers.length > 0)
      this.hasEvents ||= effectOf(sql, this.family) !== 'none';
  }

  /**
   * Runs one query of the application in this transaction. `gate` rejects the query if it isn't allowed, and otherwise queues it until the
   * connection is free.
   */
  query<T>(
    sql: string,
    inside: (sql: string) => Promise<T>,
    outside: (readOnly?: Runner) => Promise<T>,
    level?: Level,
    parameters?: unknown,
  ): Promise<T> {
    const counted = (text: string): Promise<T> => {
      // `uses` has already counted this query when it was made. It counts the query again now, because a lock may have read its row for
      // `lockedRow()` while this query waited in the queue, and the query may change that row.
      this.uses += 1;
      return inside(text);
    };
    return this.gate.query(sql, counted, outside, level, () => parameters);
  }

  watch<T>(statement: Statement, send: () => Promise<T>): Promise<T> {
    const sql = textOf(statement);
    const { lockedFamily } = this;
    const response = this.watchSession(sql, this.watchResponse(send));
    if (lockedFamily === undefined) return response;
    const mayBeRaw =
      lockedFamily === 'postgres' && RawSavepoints.mayBeIn(sql) && this.transaction.openSavepoints === 0;
    const noteRaw = (result: T): T => ((this.rawSavepoints ??= new RawSavepoints()).note(sql), result);
    return response.then(mayBeRaw ? noteRaw : undefined, async (error: unknown) => {
      const { ending } = this.transaction;
      // After a failed statement, MySQL and MariaDB may have rolled back the whole transaction and freed its locks, and the error doesn't
      // say so. `handleFailedStatement` finds that out. It isn't needed on PostgreSQL, or after a broken connection, because the error
      // itself shows what is lost there.
      if (lockedFamily === 'mysql' && isRefusal(error))
        await ending.handleFailedStatement(error, lockedFamily, { mayBeInSavepoint: this.depth > 1 });
      throw ending.errorFor(error);
    });
  }

  protected watchSession<T>(sql: string, response: Promise<T>): Promise<T> {
    this.rawLevels.follow(sql, this.family, response);
    if (!mayChangeSession(sql, this.family)) return response;
    const { newestLevel } = this.transaction;
    if (this.begunBy === 'lock' || newestLevel.call !== undefined)
      (this.changingLevels ??= new Set()).add(newestLevel);
    return this.changes.watch(sql, !this.hookSettings.hasStarted, response);
  }

  private get changes(): SessionChanges {
    return (this.sessionChanges ??= new SessionChanges(this.family, this.source.dataSource.driver.database));
  }

  /**
   * Returns the changes to the database session, such as a `SET search_path`, if the application may have failed to reset them. The
   * connection must then be checked before it is reused.
   *
   * That happens after a failed transaction or a rolled-back locked call. The library rejects later statements then, including the
   * application's `RESET`.
   */
  protected get leftoverChanges(): SessionChanges | undefined {
    const { sessionChanges, changingLevels, transaction } = this;
    if (sessionChanges === undefined || transaction.failure !== undefined) return sessionChanges;
    return [...(changingLevels ?? [])].some(({ isUndone }) => isUndone) ? sessionChanges : undefined;
  }

  protected watchResponse<T>(send: () => Promise<T>): Promise<T> {
    const response = this.guard === undefined ? send() : this.guard.send(send);
    if (this.rawSavepoints?.awaitsRollback !== true) return response;
    const { ending, firstKey } = this.transaction;
    return response.catch((error: unknown) => {
      throw ending.explainAbortedError(error, firstKey) ?? error;
    });
  }

  watchStream(stream: Readable): void {
    this.guard?.watch(stream);
  }

  /**
   * Runs `work`, a query or a `startTransaction()` on `runner`, with the session settings of that runner's own transaction (`own`).
   * Example: the code uses `runner` inside the callback of another nested transaction, which has set a different tenant id. The query must
   * still get the tenant id of `own`.
   */
  throughRunner<T>(runner: Runner, own: Level, work: () => T): T {
    const { level } = this.transaction;
    return level === own || this.runnerAt(level) === runner ? work() : runThroughHandle(own, level, work);
  }

  /**
   * Returns the runner that subscribers get as `event.queryRunner` for work in this transaction or savepoint. If the locked method has
   * begun a transaction on a runner of its own, and the work is inside that transaction, they get that runner, because its rollback undoes
   * the work. Otherwise they get {@link runner}.
   */
  runnerAt(level: Level): Runner {
    for (let each: Level | undefined = level; this.owners && each !== undefined; each = each.parent) {
      const owner = each.state === 'open' ? this.owners.get(each) : undefined;
      if (owner !== undefined) return owner;
    }
    return this.runner;
  }

  private isInCall(runner: Runner): boolean {
    return isJoined(runner) || this.transaction.frame?.joinsAllQueries === true;
  }

  /**
   * Runs the subscribers' hooks for an event of a nested transaction, such as `beforeTransactionCommit`. `level` is the savepoint in which
   * their queries must run, if any.
   */
  private broadcastNested(
    runner: Runner,
    event: SubscriberEvent,
    level?: Level,
    broadcast = (): Promise<void> => runner.broadcaster.broadcast(event),
  ): Promise<void> {
    const isInCall = this.isInCall(runner);
    const runHooks = (): Promise<void> =>
      isInCall ? this.hookSettings.runInnerHooks(event, broadcast) : broadcast();
    return level === undefined ? runHooks() : this.transaction.enter(runHooks, false, level);
  }

  /**
   * Begins a savepoint for a nested transaction of the application, and broadcasts the start events as TypeORM does.
   *
   * @param onBegun - called with the new savepoint, before `afterTransactionStart` is broadcast
   */
  async beginNested(
    runner: Runner,
    isolation: unknown,
    around: Level,
    isManual = false,
    onBegun?: (level: Level) => void,
  ): Promise<Level | undefined> {
    if (this.transaction.isOpen) {
      if (typeof isolation === 'string') await checkIsolationName(this.source.dataSource, isolation);
      this.checkIsolation(isolation);
      await this.broadcastNested(runner, 'BeforeTransactionStart');
    }
    const level = await this.transaction.begin(isManual, around);
    if (level === undefined) return undefined;
    onBegun?.(level);
    try {
      if (level.ownsSettings) this.noteScope?.(level, isolation);
      await this.broadcastNested(runner, 'AfterTransactionStart', level);
      if (level.ownsSettings && this.isInCall(runner) && this.needsStartWrapper)
        await this.broadcastNested(runner, 'AfterTransactionStart', level, () =>
          onStandIn(this, runner, (standIn) => standIn.startTransaction()),
        );
    } catch (error) {
      await this.rollBackNested(runner, level);
      throw error;
    }
    return level;
  }

  /**
   * Commits a nested transaction: releases its savepoint (`level`), and runs the subscribers' commit hooks as TypeORM does.
   *
   * @param broadcastEnd - runs instead of the broadcast of `afterTransactionCommit`, for example to delay that event
   */
  async commitNested(runner: Runner, level: Level, broadcastEnd?: BroadcastEnd): Promise<void> {
    await this.broadcastNested(runner, 'BeforeTransactionCommit', level);
    await this.transaction.release(level);
    const event = 'AfterTransactionCommit';
    await this.broadcastNested(runner, event, undefined, broadcastEnd && (() => broadcastEnd(event)));
  }

  async rollBackNested(runner: Runner, level: Level, broadcastEnd?: BroadcastEnd): Promise<void> {
    if (level.state !== 'open') return;
    await this.broadcastNested(runner, 'BeforeTransactionRollback', level).finally(() =>
      this.transaction.undo(level),
    );
    const event = 'AfterTransactionRollback';
    await this.broadcastNested(runner, event, undefined, broadcastEnd && (() => broadcastEnd(event)));
  }

  /**
   * Called when a locked method commits a query runner of its own, which only releases a savepoint. Holds `afterTransactionCommit` back
   * until the real transaction has ended.
   */
  deferEndEvent(commit: RunnerCommit, depth = 1): void {
    const { hasEvents, hookSettings } = this;
    this.deferredEnds ??= new DeferredEndEvents(() => hasEvents && !hookSettings.hasSessionSettings);
    this.deferredEnds.add(commit, depth);
  }

  protected checkIsolation(isolation: unknown): void {
    refuseStricterIsolation(isolation, undefined, undefined, this.family === 'mysql');
  }
}

/** Runs a read inside a new read-only transaction. The connection must have no open transaction. */
export async function readOnlyOn<T>(
  send: (sql: string) => Promise<unknown>,
  read: () => Promise<T>,
): Promise<T> {
  await send('START TRANSACTION READ ONLY');
  // The ROLLBACK's error is ignored. It fails only if the connection has broken, and the read then has the more helpful error.
  return read().finally(() => send('ROLLBACK').catch(() => undefined));
}

/** Reads a stream into memory, so that its connection is free again. */
export async function buffered(stream: Promise<Readable>): Promise<Readable> {
  return Readable.from(await (await stream).toArray());
}

export function isRunnerLink(link: Link): link is RunnerLink {
  return link.kind === 'runner';
}

/**
 * Returns a transaction's `RunnerLink`. Use this only for a TypeORM transaction on PostgreSQL, MySQL or MariaDB, because it throws for any
 * other.
 */
export function runnerLinkOf({ link }: Transaction): RunnerLink {
  if (isRunnerLink(link)) return link;
  throw new TypeError('This transaction has no query runner.');
}
