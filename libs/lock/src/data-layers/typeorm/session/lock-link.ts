/**
 * Starts, commits and rolls back the TypeORM transaction of a locked call. Read `run`, `commit` and `sendCommit` first, and then `undo`.
 *
 *     commit() ─► CallRunner.drive ─► TypeORM's commitTransaction(), with hooks ─► sendCommit() ─► Ending.commit ─► the COMMIT
 *
 * These steps go through TypeORM, so that to subscribers the call looks like `dataSource.transaction()`.
 */
import { clearImmediate, setImmediate } from 'node:timers';
import { QueryFailedError } from 'typeorm';
import { LockError, LockLostError } from '../../../contracts/lock-error.js';
import { isEndEvent } from '../runners/deferred-end-events.js';
import { COMMIT_REPLACED } from '../runners/runner-data.js';
import { RunnerLink } from '../runners/runner-link.js';
import type { Runner, SubscriberEvent } from '../internals/private-members.js';
import type { LeaseTransaction } from '../../../contracts/lock-strategy.js';
import type { Statement } from '../../../contracts/data-layer.js';
import type { CallInTest } from '../../../contracts/lock-transactions.js';
import type { StatementResult } from '../../../sql/script.js';
import { afterTheCommit, withAdvice } from '../../../transactions/state/failures.js';
import type { ConnectedCall } from '../../../transactions/state/pool-monitor.js';
import { Latch } from '../../../utils/promises.js';
import { isWrapped } from '../internals/hooks.js';
import { CallRunner } from './call-runner.js';
import { EndedConnection } from '../pool/ended-connection.js';
import { type PooledConnection, ROLLBACK_LIMIT_MS } from '../pool/pooled-connection.js';
import type { Grant } from '../../../sql/dialect.js';
import type { LockDatabase } from './lock-database.js';
import { LockSession } from './lock-session.js';
import { within } from '../internals/wait-limit.js';
import type { JoinedRunner } from '../internals/data-source-record.js';
import { StaleSaveChecks } from '../stale-saves/stale-save-check.js';
import type { Level } from '../../../transactions/state/level.js';
import type { LaterTurns } from '../pool/multi-key-queueing.js';

/** The link of a transaction that a locked call has begun. Its {@link LockSession} watches the server. */
export class LockLink extends RunnerLink implements LeaseTransaction {
  readonly begunBy = 'lock';
  /** Set when the server didn't answer the COMMIT or ROLLBACK. */
  endFailure: Error | undefined;
  readonly session: LockSession;
  readonly runner: JoinedRunner;
  /**
   * Called when the next call for its key may begin: as the COMMIT is sent, or after the rollback.
   *
   * That call asks for a connection only then. So behind a busy PgBouncer, the calls of one key wait in its queue one after another.
   */
  onEnding: (() => void) | undefined;
  /** Set if its call has further keys, which will join this transaction. */
  laterTurns: LaterTurns | undefined;
  /** Set if the call runs inside a test's own transaction: see `testing/test-doubles/transaction-of-test.ts`. */
  inTest: CallInTest | undefined;
  declare ended: EndedConnection | undefined;
  /** Cleared at the release, because a method that schedules itself again would keep the async contexts of all its runs. */
  private own: { readonly connection: PooledConnection; readonly callRunner: CallRunner } | undefined;
  private readonly call: ConnectedCall;
  private readonly isQueryWrapped: boolean;
  private starting: Promise<void> | undefined;
  private hasSentCommit = false;
  /** Whether a failed commit may have stored something. Neither the hooks of a commit nor those of a rollback run then. */
  private isInDoubt = false;
  /** Whether the connection must be ended: an end hook has thrown and may not have reset its tenant, or a failed method has left a change. */
  private isUnclean = false;
  private readonly afterEnd = new Latch<void>();
  private rollingBack: Promise<void> | undefined;
  /** Made for the method's first transaction, on MySQL and MariaDB. */
  private staleSaves: StaleSaveChecks | undefined;

  /**
   * @param connection - on which the transaction was just begun
   * @param key - for messages: the key, or the keys
   * @param ttl - milliseconds after which the server drops a silent holder
   */
  constructor(
    private readonly database: LockDatabase,
    connection: PooledConnection,
    grant: Grant,
    key: string,
    ttl: number,
  ) {
    super(database.record, key);
    const host = connection.runner as unknown as Runner;
    this.isQueryWrapped = isWrapped(host, 'query');
    this.hasOtherRunners = connection.call?.hasOtherRunners === true;
    this.runner = database.createJoinedRunner(this.transaction, true);
    this.own = { connection, callRunner: new CallRunner(this, connection, (event) => this.tell(event)) };
    this.call = this.source.pool.beginCall(this.transaction);
    this.session = new LockSession(this, database, connection, grant, ttl);
    this.session.start();
  }

  override get host(): Runner {
    return this.callRunner.runner;
  }

  override get hasWrappedQuery(): boolean {
    return this.isQueryWrapped;
  }

  private get callRunner(): CallRunner {
    if (this.own === undefined) throw this.transaction.refusal();
    return this.own.callRunner;
  }

  connect(): Promise<unknown> {
    const { driverConnection } = this.session.openConnection;
    // A wrapped query goes through the host, and its savepoints must be on the same connection.
    return (this.isQueryWrapped ? undefined : this.inTest?.connect()) ?? Promise.resolve(driverConnection);
  }

  override watch<T>(statement: Statement, send: () => Promise<T>): Promise<T> {
    const { inTest } = this;
    if (inTest === undefined || this.isQueryWrapped) return super.watch(statement, send);
    return super.watch(statement, () =>
      inTest.use(send, typeof statement === 'string' ? statement : undefined),
    );
  }

  /** A test's own transaction keeps its isolation level, so a `save()` in it needs no check. */
  protected override noteScope(scope: Level, isolation: unknown): void {
    if (this.family !== 'mysql' || this.inTest !== undefined || !this.transaction.isOpen) return;
    this.staleSaves ??= new StaleSaveChecks(this);
    this.staleSaves.begin(scope, isolation, this.session.openConnection.driverConnection as object);
  }

  expectLock(): void {
    this.staleSaves?.noteNestedLock();
  }

  /** Runs work whose queries join. The start hooks run before the first work. */
  run<T>(work: () => Promise<T>): Promise<T> {
    const { transaction } = this;
    // A start hook that makes a nested call with this key would wait for itself. A lost transaction runs no start hooks.
    if (transaction.frame !== undefined || !transaction.isOpen) return transaction.enter(work, true);
    return transaction.enter(() => (this.starting ??= this.start()).then(work), true);
  }

  /**
   * The message that took the lock has begun the transaction, so nothing is sent in place of TypeORM's statement.
   *
   * The start hooks therefore fire when the lock is taken. They may set a tenant, so `typeormLock()` locks a mapped row only after them.
   * That costs one more round trip if a subscriber has a hook such as `afterTransactionStart` or `beforeQuery`.
   */
  private async start(): Promise<void> {
    const { host, runner } = this;
    let shown: object | undefined;
    // Subscribers find on their runner what the wrappers have put on the host.
    const show = (): Promise<void> => {
      if (host.data !== shown) runner.data = shown = host.data;
      for (const name of this.hasSubscribers ? Reflect.ownKeys(host) : [])
        if (!(name in runner)) Reflect.set(runner, name, Reflect.get(host, name));
      return DONE;
    };
    void show();
    if (!this.hasSubscribers) this.inherited.noteBeforeHooks(host);
    await this.callRunner.drive('startTransaction', show);
    void show();
    this.hookSettings.hasStarted = true;
    this.inherited.noteAfterHooks(host);
  }

  /**
   * Commits. If it rejects, nothing was committed, unless the error says otherwise. Exception: a second `commit()` rejects although the
   * first one has committed.
   */
  async commit(): Promise<void> {
    const { transaction, session } = this;
    try {
      if (this.starting === undefined) await this.run(() => DONE);
      const settling = transaction.settle(session.ttl);
      if (settling !== undefined) await settling;
      this.hookSettings.isCommitting = true;
      if (transaction.isOpen) await this.callRunner.drive('commitTransaction', () => this.sendCommit());
      else await this.sendCommit();
      if (this.doubtfulChanges !== undefined) await this.checkSession();
    } catch (error) {
      if (transaction.isCommitted) this.isUnclean = true;
      else await this.rollback();
      // TypeORM passes the errors of subscribers on, too. The caller must not take this one for a rollback.
      // Without `own`, the hooks are over: the error is that of a second `commit()`.
      throw transaction.isCommitted && this.own !== undefined
        ? afterTheCommit(error, 'afterTransactionCommit')
        : error;
    } finally {
      await this.release();
    }
  }

  /** Rolls back. Never fails: without a confirmation the connection ends, and the server rolls back then. */
  rollback(): Promise<void> {
    if (this.transaction.isCommitted) return DONE;
    const undo = (): Promise<void> => this.undo();
    return (this.rollingBack ??= this.own?.connection.call?.context.runInAsyncScope(undo) ?? undo());
  }

  /** Called by `Transaction.fail`. Rolls back now, because the method may run on for long, and other calls need the connection. */
  abort(): void {
    void this.rollback();
  }

  protected sendNow(sql: string): Promise<unknown> {
    return this.runner.sendNow(sql);
  }

  drain(isCommit: boolean): Promise<unknown> | undefined {
    const { transaction, session } = this;
    if (!isCommit) return session.stop();
    if (!transaction.isBusy) return undefined;
    return within(transaction.drain(), this.commitLimit).catch(() => {
      session.expectedLoss = 'a query that was not awaited was still running at the commit';
      session.cut(session.expectedLoss);
    });
  }

  private get commitLimit(): number {
    return Math.max(this.session.ttl, MIN_COMMIT_LIMIT_MS);
  }

  private async sendCommit(): Promise<void> {
    const { transaction, session } = this;
    const { ending } = transaction;
    // The hooks before the commit may have begun work.
    const settling = transaction.settle(session.ttl);
    if (settling !== undefined) await settling;
    // A subscriber has replaced that method on the joined runner. It would never run, because the call commits through the host.
    if (Object.hasOwn(this.runner, 'commitTransaction'))
      transaction.fail(transaction.usageError(COMMIT_REPLACED));
    await ending.prepare();
    if (this.inTest !== undefined && ending.loss === undefined) await this.inTest.commit();
    const connection = ending.loss === undefined ? session.detach() : undefined;
    if (connection === undefined) throw session.loss();
    this.hasSentCommit = true;
    this.passKey();
    const { adviceOnTtl } = session;
    let isAnswered = false;
    const isStored = (answer: StatementResult): boolean => {
      isAnswered = true;
      const problem = this.database.dialect.commitProblem(answer);
      if (problem !== undefined) throw transaction.usageError(problem);
      return true;
    };
    try {
      await ending.commit(() => connection.commit(this.commitLimit), isStored);
    } catch (error) {
      if (ending.mayBeStored) this.endFailure = (error as Error).cause as Error;
      this.isInDoubt = ending.mayBeStored || (isAnswered && this.family === 'mysql');
      if (this.isInDoubt) connection.destroy('no end hook has reset it');
      if (adviceOnTtl !== undefined && error instanceof LockLostError) throw withAdvice(error, adviceOnTtl);
      // The COMMIT went past TypeORM, which would have wrapped the driver's error.
      throw error instanceof LockError ? error : new QueryFailedError('COMMIT', undefined, error as Error);
    } finally {
      this.keepForHooks(connection);
    }
  }

  private async undo(): Promise<void> {
    const { transaction } = this;
    let sending: Promise<void> | undefined;
    const send = (): Promise<void> =>
      (sending ??= this.hasSentCommit
        ? this.afterEnd.promise
        : transaction.ending.rollBack(() => this.sendRollback()));
    // After a loss, the next holder must not wait for a hook.
    if (!transaction.isOpen || this.starting === undefined) await send();
    if (transaction.isCommitted) return;
    if (this.starting === undefined) {
      // No work has run, so TypeORM knows of no transaction that it could roll back.
      if (this.hasSubscribers)
        for (const event of ROLLBACK_EVENTS) await this.tell(event).catch(() => undefined);
    } else if (!this.isInDoubt) {
      const timer = setTimeout(() => void send(), ROLLBACK_LIMIT_MS);
      await this.callRunner.drive('rollbackTransaction', send).catch(() => (this.isUnclean = true));
      clearTimeout(timer);
    }
    await send();
    if (this.doubtfulChanges !== undefined) await this.checkSession();
    await this.release();
  }

  private async checkSession(): Promise<void> {
    const connection = this.own?.connection;
    if (connection === undefined || this.inTest !== undefined) return;
    const ask = async (sql: string): Promise<StatementResult['rows']> =>
      (await connection.run(sql, ROLLBACK_LIMIT_MS))[0].rows;
    if (await this.doubtfulChanges?.remain(ask)) this.isUnclean = true;
  }

  private async sendRollback(): Promise<void> {
    const { session } = this;
    const connection = session.detach();
    if (connection === undefined) return;
    if (connection.endReason === undefined) this.endFailure = await connection.rollback();
    // Begun first, because the next call could take the pool's last connection. That call doesn't wait for it.
    const ended = connection.endReason === undefined ? undefined : session.endWork();
    // TypeORM's statement is still to come, and its replacement would catch that of the connection's next user.
    if (this.callRunner.isStartingOrCommitting)
      connection.destroy('a hook was still running at the rollback');
    this.keepForHooks(connection);
    await ended;
    if (this.inTest !== undefined) await this.inTest.rollBack();
  }

  /** The transaction is over. Other calls don't wait for its end hooks, which may be slow, or may await one of them. */
  private keepForHooks(connection: PooledConnection): void {
    this.passKey();
    // Without such hooks, the release comes first, and the next call finds this connection in the pool.
    const seat = connection.call?.seat;
    const passing = seat && setImmediate(() => seat.leave());
    this.ended = new EndedConnection(connection, this.call, this.source, () => {
      clearImmediate(passing);
      this.own?.callRunner.restore();
      this.own = this.ended = undefined;
      this.source.pool.endCall(this.transaction);
    });
    this.afterEnd.set();
  }

  private release(): Promise<void> | undefined {
    return this.ended?.release(this.isUnclean);
  }

  private passKey(): void {
    this.onEnding?.();
    this.onEnding = undefined;
  }

  private get hasSubscribers(): boolean {
    return this.database.dataSource.subscribers.length > 0;
  }

  /** While the transaction is open, all queries of the subscribers join it. */
  private tell(event: SubscriberEvent): Promise<void> {
    const { transaction, ended } = this;
    if (event === 'BeforeTransactionStart' && ended === undefined) this.inherited.noteBeforeHooks(this.host);
    const tellOwn = (): Promise<void> => this.runner.broadcaster.broadcast(event);
    const pending = isEndEvent(event) ? this.pendingEnds : undefined;
    const broadcast = (): Promise<void> => pending?.tell(tellOwn) ?? tellOwn();
    const told = ended?.runHooks(broadcast) ?? transaction.enter(broadcast, true, transaction.root);
    return event === 'BeforeTransactionRollback'
      ? within(told, ROLLBACK_LIMIT_MS).catch(() => undefined)
      : told;
  }
}

const ROLLBACK_EVENTS = ['BeforeTransactionRollback', 'AfterTransactionRollback'] as const;

const DONE = Promise.resolve();

/**
 * Limit for the COMMIT, and for an un-awaited query before it, unless the `ttl` is longer.
 * Long, because a COMMIT may have to wait for a replica.
 */
const MIN_COMMIT_LIMIT_MS = 10_000;
