import type { RunnerLink } from '../runners/runner-link.js';
import type { StatementResult, Statements } from '../../../sql/statement-script.js';
import { claim } from '../session/self-deadlock-check.js';
import { hasQueryHooks } from '../internals/hook-detection.js';
import { DeferredRowLock } from '../rows/deferred-row-lock.js';
import { LockSession } from '../session/lock-session.js';
import type { KeyPipeline } from '../session/key-pipeline.js';
import { LockLink } from '../session/lock-link.js';
import { type AcquiredLock, Acquisition } from './acquisition.js';

/** Takes a lock in an open transaction: that of the application, of an outer locked call, or of the same call's first key. */
export class JoiningAcquisition extends Acquisition {
  private pipeline: KeyPipeline | undefined;

  /**
   * Takes the lock in a transaction that is already open, on that transaction's connection.
   *
   * The call skips the in-memory queue for its key, and waits in the database. Its transaction may already hold other locks, and the
   * database can detect a deadlock only if it sees the wait. `lock-row-creation.ts` describes the one exception.
   */
  join(link: RunnerLink): Promise<AcquiredLock> {
    const { gate, lock } = this.target;
    if (!(link instanceof LockLink)) return this.takeIn(link);
    this.isLaterKey = link.laterKeyTurns !== undefined && this.request.isNested !== true;
    this.pipeline = link.keyPipeline;
    const taking = link.laterKeyTurns?.use(lock.name, () => this.takeIn(link)) ?? this.takeIn(link);
    return this.request.isNested === true ? gate.whileNested(link, taking) : taking;
  }

  private async takeIn(link: RunnerLink): Promise<AcquiredLock> {
    const { transaction } = link;
    const { level } = transaction;
    transaction.noteKey(this.request.key);
    // `isAdopted` is true if the application, and not the library, has begun this transaction. In that case the locking statement doesn't
    // fetch the entity's row in advance for `lockedRow()`. The copy could be outdated, because the application may use any isolation level,
    // and may change the row without the library noticing.
    const isAdopted = transaction.link.begunBy === 'application';
    // In an adopted transaction, this turns off a pre-check of the row. With `by: ['tenantId', 'id']`, a
    // plain SELECT normally checks the `tenantId` first (`hasFilter`), so that the call doesn't wait for
    // another tenant's row. But the application may use REPEATABLE READ. There, that SELECT would miss new
    // rows, and would take the snapshot before the lock is acquired.
    if (isAdopted && this.target.row?.hasFilter === true)
      this.target = { ...this.target, row: { ...this.target.row, hasFilter: false } };
    const { database, lock, row } = this.target;
    if (!isAdopted) this.read = row?.reader.nextQuery();
    return this.retryUntilAcquired(async () => {
      const session = await LockSession.of(link, database, this.request.ttl, this.wait);
      claim(lock.name, session.transaction, session.database);
      const isRowLate = row !== undefined && hasQueryHooks(database.record, link.hasWrappedQuery);
      const late = isRowLate ? new DeferredRowLock(this.request.key, row, session) : undefined;
      let [takenIn, uses] = [level, 0];
      const statements = (): Statements => {
        [takenIn, uses] = [transaction.newestLevel, session.uses];
        if (isAdopted) session.joined.push(lock);
        const join = database.dialect.join(this.lockParams(isRowLate), isAdopted);
        return late?.lockAfter(join, () => this.lockParams(), this.unreserve) ?? join;
      };
      let results: readonly StatementResult[] | undefined;
      if (this.isLaterKey && this.pipeline?.has(this.request.key) === true) {
        this.isPipelined = true;
        results = await this.pipeline.take(this.request.key, this.wait, this.wait.left + this.overtime);
        this.isPipelined = false;
      }
      results ??= await session.exclusively(statements, this.wait, () => this.rowLimit());
      const grant = database.dialect.grantOf(results, 0);
      const token = this.tokenOf(grant);
      if (late !== undefined && late.held === undefined) throw this.notFound();
      return {
        name: lock.name,
        session,
        token,
        place: { takenIn, level },
        row: late?.held ?? this.rowOf(session, grant, uses),
        unreserve: this.unreserve,
      };
    }, true);
  }
}
