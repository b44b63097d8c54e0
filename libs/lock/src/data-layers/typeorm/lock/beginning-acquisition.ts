import { errorText } from '../../../sql/database-errors.js';
import { lockIdentity } from '../../../sql/lock-table.js';
import type { Statements } from '../../../sql/statement-script.js';
import { isInEndHook, makeRoomIn } from '../../../transactions/outside-work-tracker.js';
import { HookFailure } from '../pool/connection-checkouts.js';
import type { Stage } from '../pool/connection-gate.js';
import type { PooledConnection } from '../pool/pooled-connection.js';
import { LaterKeyTurns } from '../pool/multi-key-queueing.js';
import { PoolQueuePosition } from '../pool/queue-position.js';
import { hasStartHooks } from '../internals/hook-detection.js';
import type { Runner } from '../internals/private-members.js';
import { DeferredRowLock } from '../rows/deferred-row-lock.js';
import type { Grant } from '../../../sql/dialect.js';
import type { HeldRow } from '../rows/held-row.js';
import { KeyPipeline } from '../session/key-pipeline.js';
import { LockLink } from '../session/lock-link.js';
import type { MappedRow } from '../rows/mapped-rows.js';
import { ResponseTimeout } from '../internals/call-wait-limit.js';
import { Reconnection } from '../session/reconnection.js';
import { type AcquiredLock, Acquisition, type QueuedKey } from './acquisition.js';

/** Takes a lock together with the BEGIN of a new transaction. Read `begin`, `tryInNew` and `beginOn` first. */
export class BeginningAcquisition extends Acquisition {
  private reconnection: Reconnection | undefined;
  private laterKeyTurns: LaterKeyTurns | undefined;
  /** The later keys that may be requested together with the BEGIN. Only the first try does so, because a failure refuses them all. */
  private keysToPipeline: readonly QueuedKey[] | undefined;

  /**
   * Takes the lock in a new transaction, after waiting in the queue of this process.
   *
   * @param later - the call's further keys, if it has several. The call waits in their queues too, before it takes a connection.
   * @param areFinal - whether the call will request exactly those keys, with the options of this one
   */
  async begin(later?: readonly QueuedKey[], areFinal = false): Promise<AcquiredLock> {
    const { database, gate, lock, row } = this.target;
    const position = PoolQueuePosition.last(database.record.dataSource);
    const isFirst = await this.enter(lock.name, position);
    if (this.wait.waitTime > 0 && gate.wasConnectedSince(lock.name, position.arrivedAt))
      this.wait.allowLateResponse();
    if (!isFirst) await this.afterQueueTimeout(this.ownKey);
    try {
      if (later !== undefined) await this.queueForOtherKeys(later, position);
      if (areFinal && this.caller === 0) this.keysToPipeline = later;
      this.read = row?.reader.nextQuery();
      return await this.retryUntilAcquired(() => this.tryInNew(position));
    } catch (error) {
      this.leave();
      throw error;
    }
  }

  private enter(name: string, position: PoolQueuePosition): Promise<boolean> {
    const { database, gate } = this.target;
    const { signal, arrivedAt = position.arrivedAt } = this.request;
    // Prevents a deadlock if this locked call was made by a hook such as `afterTransactionCommit`. The hook still occupies a connection. If
    // the pool is full, the call ahead of this one in the key's queue may need exactly that connection. `makeRoomIn` can then take the
    // connection away from the hook.
    makeRoomIn(database.record.pool, () => gate.waitsBehindConnecting(name));
    return gate.enter(name, { waitTime: this.wait.left, signal, arrivedAt });
  }

  private async queueForOtherKeys(later: readonly QueuedKey[], position: PoolQueuePosition): Promise<void> {
    const { request, target, wait } = this;
    this.laterKeyTurns = new LaterKeyTurns(target.gate, target.lock.name);
    await this.laterKeyTurns.take(later, async (queued) => {
      wait.throwIfAborted();
      request.later?.waitsFor(queued.key);
      const hasTurn = await this.enter(queued.name, position);
      wait.allowLateResponse();
      if (!hasTurn) await this.afterQueueTimeout(queued);
    });
    request.later?.waitsFor(undefined);
  }

  private leave(): void {
    this.laterKeyTurns?.end();
    this.target.gate.leave(this.target.lock.name);
  }

  private async tryInNew(position: PoolQueuePosition): Promise<AcquiredLock> {
    const { database, gate, lock, row } = this.target;
    const { key, ttl } = this.request;
    const connection = await this.connect(position);
    this.laterKeyTurns?.markConnected();
    const isRowLate =
      row !== undefined && hasStartHooks(database.record, connection.runner as unknown as Runner);
    const pipeline = this.pipelineOn(connection);
    let grant: Grant;
    try {
      if (this.reconnection !== undefined) await this.reconnection.endOrphan(connection);
      grant = await this.beginOn(connection, isRowLate, pipeline);
    } catch (error) {
      if (pipeline !== undefined) await pipeline.stop();
      this.reconnection ??= new Reconnection(database, this.wait);
      if (await this.reconnection.undo(connection, error)) return this.tryInNew(position);
      throw error;
    }
    const own = new LockLink(database, connection, grant, key, ttl);
    const { session } = own;
    own.keyPipeline = pipeline;
    pipeline?.follow(session, this.wait);
    const held = isRowLate ? await this.lockRowAfterHooks(own, row) : this.rowOf(session, grant, 0);
    gate.advance(lock.name, 'holding');
    own.onEnding = () => this.leave();
    own.laterKeyTurns = this.laterKeyTurns;
    return { own, name: lock.name, session, token: grant.token, row: held, unreserve: this.unreserve };
  }

  private pipelineOn(connection: PooledConnection): KeyPipeline | undefined {
    const { keysToPipeline: later } = this;
    const { dialect, record } = this.target.database;
    this.keysToPipeline = undefined;
    if (later === undefined || !connection.canPipeline) return undefined;
    // The hooks may choose a tenant's rows, so no later key is requested before they have run.
    if (hasStartHooks(record, connection.runner as unknown as Runner)) return undefined;
    this.isPipelined = true;
    const params = this.lockParams();
    const join = ({ name, row }: QueuedKey): Statements =>
      dialect.join({ ...params, lock: lockIdentity(name), row, read: row?.reader.currentQuery }, false);
    return new KeyPipeline(
      connection,
      later.map((each) => ({ key: each.key, statements: () => join(each) as string })),
    );
  }

  private async lockRowAfterHooks(own: LockLink, row: MappedRow): Promise<HeldRow> {
    const { wait, unreserve } = this;
    const { session, transaction } = own;
    try {
      await wait
        .until(
          own.run(() => Promise.resolve()),
          Infinity,
        )
        .catch((error: unknown) => {
          throw new HookFailure(error);
        });
      const late = new DeferredRowLock(this.request.key, row, session);
      await own.run(() =>
        session.exclusively(
          () => late.lock(this.lockParams(), false),
          wait,
          () => this.rowLimit(),
        ),
      );
      if (!transaction.isOpen) throw transaction.refusal();
      if (late.held === undefined) throw this.notFound();
      return late.held;
    } catch (error) {
      await own.rollback();
      if (unreserve !== undefined) await session.database.run(unreserve).catch(() => undefined);
      throw error;
    }
  }

  /**
   * Decides what happens to a call whose `waitTime` has ended while other calls of this process were ahead of it in the key's queue.
   *
   * - Returns if the call has become first in the queue after all.
   * - Throws `LockUnavailableError` if the first call gets no connection, or the server doesn't respond.
   * - Otherwise throws `LockBusyError`.
   */
  private async afterQueueTimeout(queued: QueuedKey): Promise<void> {
    const { wait } = this;
    const { database, gate } = this.target;
    let stage: Stage | undefined;
    try {
      wait.throwIfAborted();
      stage = await gate.waitUntilFirstConnects(queued.name, wait);
      if (stage === undefined) return;
      if (stage !== 'holding') await wait.until(database.ping(wait.responseTimeoutFor(0)), Infinity);
    } catch (error) {
      wait.throwIfAborted();
      throw database.unavailable(`${errorText(error)}.`, queued.key, error);
    }
    throw this.busy(undefined, queued, stage === 'asking');
  }

  private async connect(position: PoolQueuePosition): Promise<PooledConnection> {
    const { database, gate, lock } = this.target;
    const { key } = this.request;
    gate.advance(lock.name, 'connecting');
    try {
      const permit = await gate.acquirePermit(
        this.wait,
        isInEndHook(database.record.pool),
        position.arrivedAt,
      );
      const connection = await database.checkouts.forCall(this.wait, key, { position, permit });
      gate.advance(lock.name, 'asking');
      return connection;
    } catch (error) {
      throw error instanceof ResponseTimeout ? database.unavailable(`${error.message}.`, key, error) : error;
    }
  }

  private async beginOn(
    connection: PooledConnection,
    isRowLate: boolean,
    pipeline?: KeyPipeline,
  ): Promise<Grant> {
    const { wait, caller } = this;
    const { dialect } = this.target.database;
    const run = async (statements: Statements, waitTime: number): Promise<Grant> => {
      const sentAt = performance.now();
      const limit = wait.responseTimeoutFor(waitTime);
      return dialect.grantOf(await connection.run(statements, limit, wait, this.rowLimit(waitTime)), sentAt);
    };
    // The call may have been aborted at the moment when it got the connection.
    wait.throwIfAborted();
    const params = this.lockParams(isRowLate);
    if (caller !== 0) this.tokenOf(await run(dialect.reserve(params), params.waitTime));
    // With the option `holdAtLeast`, the statement above has reserved the key for this call. Another call may still hold the lock for a
    // moment, until it sees the reservation and gives up. This call must not fail because of that moment, so it may wait longer than its
    // `waitTime`.
    const waitTime = caller === 0 ? params.waitTime : wait.responseTimeout;
    const begin = dialect.begin({ ...params, waitTime });
    const grant = await run(pipeline?.begin(begin as string) ?? begin, waitTime);
    this.tokenOf(grant);
    return grant;
  }
}
