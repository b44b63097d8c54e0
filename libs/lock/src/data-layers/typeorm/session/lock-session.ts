/**
 * Keeps a TypeORM transaction with locks or fences alive, and notices its loss. Read `send` first, which watches each statement. Then read
 * `scheduleRenewal`, `keepAlive` and `lose`. In an application's transaction, `of` starts the session, and `leave` ends it.
 */
import type { Readable } from 'node:stream';
import { QueryFailedError } from 'typeorm';
import type { ConnectionGuard, RunnerLink } from '../runners/runner-link.js';
import { LockLostError } from '../../../contracts/lock-error.js';
import { errorText, isServerFull } from '../../../sql/failures.js';
import type { LockIdentity } from '../../../sql/lock-table.js';
import type { StatementResult, Statements } from '../../../sql/script.js';
import { ENDED_BY_STATEMENT, endsSession, type Loss } from '../../../transactions/state/failures.js';
import type { Level } from '../../../transactions/state/level.js';
import { pastSnapshot } from '../../../transactions/guards/snapshot.js';
import { LAST_QUERY_LIMIT_MS, type Transaction } from '../../../transactions/state/transaction.js';
import { CANCEL_LIMIT_MS, type PooledConnection, ROLLBACK_LIMIT_MS } from '../pool/pooled-connection.js';
import type { Grant } from '../../../sql/dialect.js';
import type { LockDatabase } from './lock-database.js';
import { passLateWrappers } from '../patches/patches.js';
import { AnswerTimeout, type WaitLimit, within } from '../internals/wait-limit.js';

type LossListener = (reason: string, remedy?: string) => void;

/** Where a lock was taken: the level that had the connection, and the level of its call. */
export interface LockPlace {
  readonly takenIn: Level;
  readonly level: Level;
}

/** The server's side of a transaction. That is lost when its connection ends, a query ends it, or the server is silent for a `ttl`. */
export class LockSession implements ConnectionGuard {
  readonly transaction: Transaction;
  lossReason: string | undefined;
  /** The reason of a loss that this process is about to cause, as by `forceRelease()`. */
  expectedLoss: string | undefined;
  /** The lock of each statement by which a call has joined an application's transaction. */
  readonly joined: LockIdentity[] = [];
  private readonly tag: string;
  /**
   * Cleared at the end, for the garbage collector. Calls that waited long have become old objects, and each small
   * collection copies what they still refer to. With hundreds of calls that pauses the process.
   */
  private connection: PooledConnection | undefined;
  /** One for each lock that is held in the transaction. */
  private readonly lossListeners = new Map<LossListener, LockPlace | undefined>();
  /** When the server's answer to the begin had arrived, by `performance.now()`. */
  private readonly knownAt = performance.now();
  /**
   * A moment at which the server still held the transaction: just before the last answered query was sent, or before {@link prove}
   * last found a query running.
   */
  private heardAt: number;
  /** When a row of the open stream was last read. Undefined without a stream. */
  private readAt: number | undefined;
  /** Milliseconds. An extension doesn't change it, because it only helps while this process can't renew. */
  private readonly renewalInterval: number;
  private renewal: NodeJS.Timeout | undefined;
  /** Whether the rollback of a savepoint can undo the `ttl` in the server. */
  private isLimitNested: boolean;

  /** @param ttl - milliseconds after which the server drops a silent holder */
  constructor(
    private readonly link: RunnerLink,
    readonly database: LockDatabase,
    connection: PooledConnection,
    readonly grant: Grant,
    public ttl: number,
  ) {
    this.transaction = link.transaction;
    this.connection = connection;
    this.tag = connection.tag;
    this.heardAt = grant.begunAt;
    this.renewalInterval = ttl / 3;
    this.isLimitNested = link.depth > 1;
  }

  /** The session of a transaction that a call joins. The first call in an application's transaction starts it. */
  static async of(
    link: RunnerLink,
    database: LockDatabase,
    ttl: number,
    wait: WaitLimit,
  ): Promise<LockSession> {
    const adopt = async (): Promise<void> => {
      if (link.guard !== undefined) return;
      const connection = await database.adopt(link);
      const sentAt = performance.now();
      const results = await connection
        .run(database.dialect.adopt(ttl), Math.max(ttl, wait.answerLimit))
        .catch((error: unknown) => {
          void connection.giveBack();
          throw error;
        });
      new LockSession(link, database, connection, database.dialect.grantOf(results, sentAt), ttl).start();
    };
    if (link.guard === undefined) await link.transaction.sendQueued(adopt);
    if (!isSession(link.guard)) throw link.transaction.refusal();
    return link.guard;
  }

  start(): void {
    const connection = this.openConnection;
    this.link.guard = this;
    passLateWrappers(this.database.record.dataSource);
    this.scheduleRenewal();
    // PostgreSQL's `transaction_timeout` ends the connection too, so a running method is rolled back with `LockLostError`.
    if (connection.endReason === undefined) connection.onEnd = (reason) => this.lose(reason);
    else this.lose(connection.endReason);
  }

  /** @throws if the transaction has ended, with the reason. */
  get openConnection(): PooledConnection {
    if (this.connection === undefined) throw this.transaction.refusal();
    return this.connection;
  }

  get strategy(): string | undefined {
    return this.database.strategy;
  }

  get uses(): number {
    return this.link.uses;
  }

  /** Milliseconds until the server ends the transaction, unless it is renewed. */
  get remaining(): number {
    return this.transaction.isOpen ? this.leftOfTtl : 0;
  }

  /** Calls the listener once if its lock is lost. Returns a function that removes the listener. */
  onLost(listener: LossListener, place?: LockPlace): () => void {
    // A failed query in one of those would free this lock.
    this.link.rawSavepoints = undefined;
    if (this.lossReason !== undefined) listener(this.lossReason);
    else this.lossListeners.set(listener, place);
    return () => this.lossListeners.delete(listener);
  }

  /** Ends the connection, and with it the locks, though their methods run. */
  cut(reason: string): void {
    this.connection?.destroy(reason);
  }

  /**
   * Runs the lock's own statements between the method's queries. If they fail, `Dialect.undoJoin` restores the transaction before the
   * next query of the method runs, unless the transaction is lost.
   *
   * @param rowLimit - for `PooledConnection.run`
   */
  async exclusively(
    statements: () => Statements,
    wait: WaitLimit,
    rowLimit?: () => number | undefined,
  ): Promise<readonly StatementResult[]> {
    const connection = this.openConnection;
    let isSent = false;
    const results = this.transaction.sendQueued(async () => {
      wait.throwIfAborted();
      const { ending } = this.transaction;
      // PostgreSQL would refuse the statements, which would look like an outage.
      if (this.link.rawSavepoints?.awaitsRollback === true) throw ending.lose(ending.lossOfLevel);
      isSent = true;
      try {
        return await this.send(
          () =>
            connection.run(
              pastSnapshot(statements(), this.database.dialect.sql, this.link.snapshot),
              wait.answerLimit,
              undefined,
              rowLimit?.(),
            ),
          true,
        );
      } catch (error) {
        if (this.lossReason === undefined) {
          await connection.run(this.database.dialect.undoJoin, ROLLBACK_LIMIT_MS).catch(() => undefined);
        }
        throw error;
      }
    });
    try {
      return await wait.until(results, Infinity);
    } catch (error) {
      // The connection must stay, because it has the transaction around this call. Before it is sent, the session waits for the
      // lock of a parallel call.
      // The cancel uses a second connection. If a proxy sends that to another server, MySQL keeps waiting for the `waitTime`, and up to 2
      // seconds more.
      if (wait.reason !== undefined && isSent) await connection.cancel(results);
      throw error;
    }
  }

  /** Makes the server keep a silent holder for at least this many milliseconds from now. */
  async extend(duration: number): Promise<void> {
    if (!this.transaction.isOpen) throw this.transaction.refusal();
    const { isBusy } = this.transaction;
    const renewed = this.transaction.sendFirst(() => this.renew(duration));
    this.isLimitNested = true;
    // After the running query, the server gets this statement before its idle time begins. It isn't awaited, because a
    // stream may wait for this call.
    if (isBusy) return void renewed.catch(() => undefined);
    // The answer may wait behind work on the driver's own client, such as a cursor. Timers can be a little early.
    await within(renewed, this.leftOfTtl + 10).catch((error: unknown) => {
      this.endIfOver();
      if (!(error instanceof AnswerTimeout)) throw error;
    });
    if (this.lossReason !== undefined) throw this.loss();
  }

  /** @param isInOwnSavepoint - whether a failure of the query leaves the locks of its level alone */
  async send<T>(query: () => Promise<T>, isInOwnSavepoint = false): Promise<T> {
    const sentAt = performance.now();
    try {
      const answer = await query();
      this.heard(sentAt);
      if (this.connection?.hasNoTransaction(answer) === true)
        this.transaction.ending.lose(ENDED_BY_STATEMENT);
      return answer;
    } catch (error) {
      if (this.database.dialect.isRefusal(error)) this.heard(sentAt);
      else if (endsSession(error)) this.cut(errorText(error));
      this.judge(error, isInOwnSavepoint);
      throw error;
    }
  }

  watch(stream: Readable): void {
    const read = stream.read.bind(stream);
    this.readAt = 0;
    // A listener would start the stream.
    stream.read = (size) => {
      if (!stream.destroyed) this.readAt = performance.now();
      return read(size) as unknown;
    };
    stream.once('close', () => {
      this.readAt = undefined;
      this.judge(stream.errored);
    });
  }

  /** A rollback frees the locks that were taken since the savepoint. A parallel call may still need one of them. */
  undone(): void {
    const places = [...this.lossListeners.values()];
    if (places.some((place) => place?.takenIn.merged.isUndone === true && !place.level.isUndone)) {
      return this.lose(
        'a nested transaction was rolled back, and with it a lock that a parallel call had taken',
      );
    }
    this.loseLocks((level) => level.isUndone, { reason: 'the nested transaction around it was rolled back' });
    if (this.isLimitNested) this.renewSoon();
  }

  async stop(): Promise<void> {
    const { failure } = this.transaction;
    if (failure !== undefined)
      this.tellLoss(
        failure instanceof LockLostError ? failure : { reason: failure.message.replace(/\.$/, '') },
      );
    if (!this.transaction.isBusy) return;
    // An un-awaited query may run for ever. After a loss, the next holder waits for it.
    const limit = failure === undefined ? ROLLBACK_LIMIT_MS : LAST_QUERY_LIMIT_MS;
    await within(this.transaction.drain(), limit).catch((error: unknown) => this.cut(errorText(error)));
  }

  async leave(): Promise<void> {
    const connection = this.detach();
    if (connection === undefined) return;
    const restore = this.database.dialect.restore(this.joined);
    try {
      if (connection.endReason !== undefined) await this.endWork();
      else if (restore !== undefined) await connection.run(restore, ROLLBACK_LIMIT_MS);
    } catch (error) {
      // To the application, this step is a part of its COMMIT.
      throw new QueryFailedError('COMMIT', undefined, error as Error);
    } finally {
      void connection.giveBack();
    }
  }

  /** Stops watching, and returns the connection the first time. */
  detach(): PooledConnection | undefined {
    const { connection } = this;
    clearTimeout(this.renewal);
    this.connection = undefined;
    if (connection !== undefined) connection.onEnd = undefined;
    return connection;
  }

  /** Ends the session in the server. After the end of its connection, PostgreSQL would first finish a running query. */
  async endWork(): Promise<void> {
    const end = this.database.dialect.oversight.endWork(
      this.grant,
      this.tag,
      performance.now() - this.knownAt,
    );
    await this.database.ask(end, CANCEL_LIMIT_MS).catch(() => this.database.cancelAbandoned(this.tag));
  }

  lose(seen: string): void {
    const { ending, isOpen, isEnding } = this.transaction;
    const remedy = this.expectedLoss === undefined && this.isBehindStream ? BEHIND_STREAM : undefined;
    const advice = this.isBehindStream ? undefined : this.adviceOnTtl;
    const reason = this.expectedLoss ?? (advice === undefined ? seen : `${seen}. ${advice}`);
    if (isOpen || isEnding) ending.lose({ reason, remedy });
  }

  /** Set once the `ttl` is over, because the driver may report only a broken connection. */
  get adviceOnTtl(): string | undefined {
    if (this.leftOfTtl > 0) return undefined;
    const { refusal } = this.database.spare;
    // `prove` keeps trying, so an older refusal shows that the process stood still for long enough to cause the loss.
    if (this.transaction.isBusy && refusal && performance.now() - refusal.at < 2 * this.renewalInterval) {
      const remedy = isServerFull(refusal.error)
        ? '. Allow each process one connection more than its pool size'
        : '';
      return `A second connection must confirm that a long query still runs, but none could be opened (${errorText(refusal.error)})${remedy}`;
    }
    if (this.database.user !== 'typeormTransactions()') return undefined;
    return (
      `The database ends a transaction that is silent for ${Math.round(this.ttl)} ms, whatever the call's ttl is. ` +
      'If the method blocks the event loop for that long, raise typeormTransactions({ ttl })'
    );
  }

  loss(): LockLostError {
    const { ending, firstKey: key } = this.transaction;
    return (
      ending.loss ??
      new LockLostError(this.lossReason ?? 'its connection ended', { key, strategy: this.strategy })
    );
  }

  tellLoss({ reason, remedy }: Loss): void {
    if (this.lossReason !== undefined) return;
    this.lossReason = reason;
    for (const listener of this.lossListeners.keys()) listener(reason, remedy);
  }

  private loseLocks(isGone: (takenIn: Level) => boolean, { reason, remedy }: Loss): void {
    for (const [listener, place] of this.lossListeners) {
      if (place === undefined || !isGone(place.takenIn.merged)) continue;
      this.lossListeners.delete(listener);
      listener(reason, remedy);
    }
  }

  private judge(error: unknown, isInOwnSavepoint = false): void {
    const { ending, newestLevel: top, root } = this.transaction;
    const { depth, family, rawSavepoints } = this.link;
    const { rollsBackOnTimeout } = this.grant;
    const isInRaw = !isInOwnSavepoint && depth === 1 && rawSavepoints?.isOpen === true;
    const mayBeInSavepoint = isInOwnSavepoint || depth > 1 || isInRaw;
    const damage = ending.noteFailure(error, family, { mayBeInSavepoint, rollsBackOnTimeout });
    if (damage === 'level' && isInRaw) rawSavepoints.awaitsRollback = true;
    // PostgreSQL frees the locks that were taken in a savepoint when a statement fails in it, not when it is rolled back.
    if (damage === 'level' && !isInOwnSavepoint && top !== root)
      this.loseLocks((level) => level === top, ending.lossOfLevel);
  }

  /**
   * The server ends a transaction that is idle for `ttl`, so that a paused holder blocks others no longer. A holder
   * that is only busy elsewhere, such as with an HTTP call, renews the transaction every third of its `ttl`.
   *
   * Renewals also keep a proxy from closing the connection as idle. A waiting call sends none, and has only TCP keep-alives.
   */
  private scheduleRenewal(): void {
    const { renewalInterval, silence, ttl } = this;
    // After a failed renewal it tries again sooner, and at the latest when the `ttl` ends.
    const delay =
      silence < renewalInterval ? renewalInterval - silence : Math.min(renewalInterval / 3, ttl - silence);
    this.renewal = setTimeout(() => void this.keepAlive(), Math.max(1, delay)).unref();
  }

  /**
   * Ends the transaction after a `ttl` without an answer: this process was paused or its event loop was blocked, or renewals
   * failed. The server ends it about now, and the end of the connection makes sure of that.
   */
  endIfOver(): void {
    if (!this.transaction.isOpen || this.leftOfTtl > 0) return;
    this.cut(
      `for longer than the ttl of ${Math.round(this.ttl)} ms nothing showed that the database still held it`,
    );
  }

  private async keepAlive(): Promise<void> {
    this.endIfOver();
    if (!this.transaction.isOpen) return;
    if (this.silence >= this.renewalInterval) await this.prove().catch(() => undefined);
    if (this.transaction.isOpen) this.scheduleRenewal();
  }

  /** Renews the transaction, or finds out that a query still runs in it. */
  private async prove(): Promise<void> {
    const { isBusy, hasWaitingWork } = this.transaction;
    if (!isBusy) return this.renewSoon();
    // Inside the loop over a stream, a query waits for ever.
    if (hasWaitingWork && this.readAt !== undefined && this.readAt < this.heardAt) return;
    // A renewal would wait for the running query. That query may never have arrived, so another connection asks for it.
    const askedAt = performance.now();
    const age = askedAt - this.knownAt;
    if (await this.database.isAtWork(this.grant.session, age, this.leftOfTtl / 2)) this.heard(askedAt);
    // The server has sent everything, but the method still reads it.
    else if (this.readAt !== undefined) void this.renew().catch(() => undefined);
  }

  /** Not awaited, because it may wait in the driver behind work on its raw client, such as a COPY. The next look asks for that. */
  private renewSoon(): void {
    this.transaction.sendFirst(() => this.renew()).catch(() => undefined);
  }

  /**
   * Restarts the server's idle time of `ttl`, which becomes `duration` if that is longer. Only {@link endIfOver} limits the wait
   * for the answer.
   */
  private async renew(duration = 0): Promise<void> {
    const connection = this.openConnection;
    const ttl = Math.max(this.ttl, duration);
    const { dialect } = this.database;
    // On PostgreSQL, `limitSilence` calls `set_config` directly, after which RDS Proxy no longer shares the connection with other clients.
    const renewal = duration > 0 || this.isLimitNested ? dialect.limitSilence(ttl) : dialect.renew(ttl);
    await this.send(() => connection.run(renewal, Infinity));
    this.ttl = ttl;
  }

  private heard(sentAt: number): void {
    this.heardAt = Math.max(this.heardAt, sentAt);
  }

  private get isBehindStream(): boolean {
    return this.readAt !== undefined && this.transaction.hasWaitingWork;
  }

  private get silence(): number {
    return performance.now() - this.heardAt;
  }

  private get leftOfTtl(): number {
    return Math.max(0, this.ttl - this.silence);
  }
}

const BEHIND_STREAM =
  'A query was waiting for a stream, which has the connection until it is read to its end. Read the rows first or in pages, ' +
  'or open the stream in outsideLocks().';

function isSession(guard: ConnectionGuard | undefined): guard is LockSession {
  return guard !== undefined && 'exclusively' in guard;
}
