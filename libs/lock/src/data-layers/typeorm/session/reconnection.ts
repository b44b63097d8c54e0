import { hasCode } from '../../../sql/database-errors.js';
import { hasRows } from '../../../sql/statement-script.js';
import { POLL_INTERVAL_MS, type PooledConnection } from '../pool/pooled-connection.js';
import type { LockDatabase } from './lock-database.js';
import { ResponseTimeout, pause, type WaitLimit } from '../internals/call-wait-limit.js';
import { poolSizeOf } from '../internals/pool-inspection.js';
import { listenToLogins } from '../internals/private-members.js';

/** The error codes of a server that has become a read-only replica. The first is PostgreSQL's, and the others are MySQL's and MariaDB's. */
const READ_ONLY = ['25006', 1290, 1792, 1836, 3989];

/** When each connection of a pool was opened. These times are recorded only once the pool's first stale connection was found. */
const loginTimes = new WeakMap<object, number>();

/**
 * Retries a locked call that has got a stale connection from the pool, before its method began. A stale connection is dead, or leads to a
 * server that is no longer the primary.
 *
 * The pool's other idle connections are probably stale too. So the call closes one connection after the other, until it has tried one that
 * was opened after the first failure. It does so even with `waitTime: 0`. If a failed try has left the lock taken, that doesn't block the
 * next try.
 *
 * The limits:
 * - With `typeormLock()`, all tries together may take `connectTimeout` or `waitTime`, whichever is longer.
 * - With `typeormLock()`, a connection that is open but never responds is closed after `connectTimeout`. The call then fails without a
 *   retry.
 * - A call inside an already open transaction is not retried, because that transaction is lost with its connection.
 * - With `quorumLock()` or `memoryLock()`, the library writes nothing before the method, so it can't notice a read-only former primary. The
 *   method fails at its first write, and the connection stays in the pool.
 */
export class Reconnection {
  /**
   * When the locked call first got a dead or read-only connection from the pool, by `performance.now()`. Connections that were opened
   * before this time may be stale, too.
   */
  private since = Infinity;
  private dropped = 0;
  /**
   * Identifies the server session of a connection that broke during an earlier try. That session may still hold the lock, because the
   * server may not know yet that the connection is gone. {@link endOrphan} ends it.
   */
  private orphan: string | undefined;

  constructor(
    private readonly database: LockDatabase,
    private readonly wait: WaitLimit,
  ) {}

  /**
   * Rolls back a failed attempt to begin a locked call's transaction. Resolves to true if the call should retry on another connection,
   * because this one was stale: dead, or connected to a former primary.
   *
   * The call also retries if a proxy or PostgreSQL's `transaction_timeout` closes the connection during the wait for the lock. But if a
   * connection that was opened after the first failure breaks too, the call fails with `LockUnavailableError`.
   */
  async undo(connection: PooledConnection, error: unknown): Promise<boolean> {
    const { database, wait } = this;
    const mayRetry =
      (loginTimes.get(connection.driverConnection as object) ?? -Infinity) < this.since &&
      this.dropped < poolSizeOf(database.record.dataSource) &&
      wait.leftToReachDatabase > 0 &&
      // A timeout is not retried on another connection, because it means that the server doesn't respond.
      !(error instanceof ResponseTimeout) &&
      database.dialect.failureOf(error) === 'unavailable';
    if (mayRetry && READ_ONLY.some((code) => hasCode(error, code)))
      connection.destroy('the server is read-only');
    await connection.undo();
    if (!mayRetry || connection.endReason === undefined) return false;
    listenToLogins(database.record.dataSource, noteLogin);
    this.since = Math.min(this.since, performance.now());
    this.dropped += 1;
    this.orphan ??= connection.tag;
    return true;
  }

  /** Ends the session that the broken connection has left in the server. That session would keep the call from getting its own lock. */
  async endOrphan(connection: PooledConnection): Promise<void> {
    const { orphan, wait } = this;
    if (orphan === undefined) return;
    const { dialect } = this.database;
    // `end` tries to kill the server session that a broken connection has left behind, and resolves to whether that session still existed.
    // An error response from the server is ignored, because the session may just have ended by itself.
    const end = (): Promise<boolean> =>
      connection
        .run(dialect.adminStatements.endOrphan(orphan), wait.leftToReachDatabase, wait)
        .then(hasRows, (error: unknown) => {
          if (dialect.isRefusal(error)) return false;
          throw error;
        });
    while ((await end()) && wait.leftToReachDatabase > 0) await pause(POLL_INTERVAL_MS, wait);
    this.orphan = undefined;
  }
}

function noteLogin(connection: object): void {
  loginTimes.set(connection, performance.now());
}
