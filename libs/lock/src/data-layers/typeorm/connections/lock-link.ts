import { QueryFailedError } from 'typeorm';
import { LockError } from '../../../contracts/lock-error.js';
import { RunnerLink } from '../joining/runner-link.js';
import type { SubscriberEvent } from '../private-members.js';
import type { LeaseTransaction } from '../../../contracts/lock-strategy.js';
import type { StatementResult } from '../../../sql/script.js';
import { afterTheCommit } from '../../../transactions/failures.js';
import { livingFrame, runAt, type Frame } from '../../../core/tree/frames.js';
import { type PooledConnection, ROLLBACK_LIMIT_MS } from './connections.js';
import type { Grant } from '../../../sql/dialect.js';
import type { LockDatabase } from './lock-database.js';
import { LockSession } from './lock-session.js';
import { within } from './wait-limit.js';
import type { JoinedRunner } from '../data-source-record.js';

/**
 * The link of a transaction that a locked call has begun: its commit, its rollback, and the events of TypeORM's subscribers. Its
 * {@link LockSession} watches the server.
 */
export class LockLink extends RunnerLink implements LeaseTransaction {
  readonly begunBy = 'lock';
  /** Set when the server didn't answer the COMMIT or ROLLBACK. */
  endFailure: Error | undefined;
  readonly session: LockSession;
  private mainRunner: JoinedRunner | undefined;
  /** Where it was begun. The subscribers run there after a rollback. */
  private outer: Frame | undefined = livingFrame();
  private starting: Promise<void> | undefined;
  private rollingBack: Promise<void> | undefined;

  /**
   * @param connection - on which the transaction was just begun
   * @param key - for messages: the key, or the keys
   * @param ttl - milliseconds after which the server drops a silent holder
   * @param onEnding - called once, when the next call may begin: behind the commit, or after the rollback
   */
  constructor(
    private readonly database: LockDatabase,
    connection: PooledConnection,
    grant: Grant,
    key: string,
    ttl: number,
    private readonly onEnding?: () => void,
  ) {
    super(database.record, key);
    this.session = new LockSession(this, database, connection, grant, ttl);
    this.session.start();
  }

  get runner(): JoinedRunner {
    return (this.mainRunner ??= this.database.createJoinedRunner(this.transaction, true));
  }

  connect(): Promise<unknown> {
    return Promise.resolve(this.session.openConnection.driverConnection);
  }

  /** Runs work whose queries join. */
  run<T>(work: () => Promise<T>): Promise<T> {
    if (!this.hasSubscribers || this.transaction.frame !== undefined)
      return this.transaction.enter(work, true);
    return this.transaction.enter(async () => {
      await (this.starting ??= this.tell('BeforeTransactionStart').then(() =>
        this.tell('AfterTransactionStart'),
      ));
      return work();
    }, true);
  }

  /** Commits. If it rejects, nothing was committed, unless the error says otherwise. */
  async commit(): Promise<void> {
    const { transaction, session } = this;
    const settling = transaction.settle(session.ttl);
    if (settling !== undefined) await settling;
    if (this.hasSubscribers && transaction.isOpen) {
      await this.run(() => this.tell('BeforeTransactionCommit'));
      await transaction.settle(session.ttl);
    }
    try {
      await transaction.ending.prepare();
      await this.sendCommit();
    } catch (error) {
      await this.rollback();
      throw error;
    }
    this.outer = undefined;
    if (this.hasSubscribers) await this.tell('AfterTransactionCommit').catch(throwAfterCommit);
  }

  /** Rolls back. Never fails: without a confirmation the connection ends, and the server rolls back then. */
  rollback(): Promise<void> {
    return (this.rollingBack ??= this.undo());
  }

  /** The method may run on for long, and other locks need the connection. */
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
    return within(transaction.drain(), this.commitLimit).catch(() =>
      session.cut('a query that was not awaited was still running at the commit'),
    );
  }

  private get commitLimit(): number {
    return Math.max(this.session.ttl, MIN_COMMIT_LIMIT_MS);
  }

  private async sendCommit(): Promise<void> {
    const { transaction, session } = this;
    const { ending } = transaction;
    // The answer to the COMMIT decides, because the connection may end while it takes the next call's lock.
    const connection = ending.loss === undefined ? session.detach() : undefined;
    if (connection === undefined) throw session.loss();
    let decide: () => void = () => undefined;
    this.rollingBack = new Promise((resolve) => (decide = resolve));
    this.onEnding?.();
    let isAnswered = false;
    const isStored = (answer: StatementResult): boolean => {
      isAnswered = true;
      const problem = this.database.dialect.commitProblem(answer);
      if (problem !== undefined) throw transaction.misuse(problem);
      return true;
    };
    try {
      await ending.commit(() => connection.commit(this.commitLimit), isStored);
    } catch (error) {
      // Subscribers get neither event if the outcome is unknown.
      if (ending.mayBeStored) this.endFailure = (error as Error).cause as Error;
      else if (!isAnswered) await this.tellRollback(false);
      // The COMMIT went past TypeORM, which would have wrapped the driver's error.
      throw error instanceof LockError ? error : new QueryFailedError('COMMIT', undefined, error as Error);
    } finally {
      decide();
    }
  }

  private async undo(): Promise<void> {
    const { transaction, hasSubscribers } = this;
    const wasOpen = transaction.isOpen;
    if (hasSubscribers && wasOpen) {
      const told = transaction.enter(() => this.tell('BeforeTransactionRollback'), true, transaction.root);
      await within(told, ROLLBACK_LIMIT_MS).catch(() => undefined);
    }
    const hasSent = await transaction.ending.rollBack(() => this.sendRollback());
    if (hasSubscribers && hasSent) await this.tellRollback(wasOpen);
  }

  /** Resolves to false if the connection was given back before. */
  private async sendRollback(): Promise<boolean> {
    const { session } = this;
    const connection = session.detach();
    if (connection === undefined) return false;
    if (connection.endReason === undefined) this.endFailure = await connection.rollback();
    // Begun first, because the next call could take the pool's last connection. That call doesn't wait for it.
    const ended = connection.endReason === undefined ? undefined : session.endWork();
    connection.giveBack();
    this.onEnding?.();
    await ended;
    return true;
  }

  private async tellRollback(hasToldBefore: boolean): Promise<void> {
    if (!hasToldBefore) await this.tellOutside('BeforeTransactionRollback');
    await this.tellOutside('AfterTransactionRollback');
  }

  private get hasSubscribers(): boolean {
    return this.database.dataSource.subscribers.length > 0;
  }

  /** After the end, the queries of subscribers use another connection, because the next call may have this one. */
  private tell(event: SubscriberEvent): Promise<void> {
    return this.runner.broadcaster.broadcast(event);
  }

  private tellOutside(event: SubscriberEvent): Promise<void> {
    return runAt(this.outer, () => this.tell(event)).catch(() => undefined);
  }
}

/** TypeORM passes the errors of subscribers on, too. The caller must not take this one for a rollback. */
function throwAfterCommit(error: unknown): never {
  throw afterTheCommit(error, 'afterTransactionCommit');
}

/** Long, because a COMMIT may have to wait for a replica. */
const MIN_COMMIT_LIMIT_MS = 10_000;
