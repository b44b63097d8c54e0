import { runStartedBy } from '../../../transactions/outside-work-tracker.js';
import type { ConnectedCall } from '../../../transactions/state/pool-monitor.js';
import type { DataSourceRecord } from '../internals/data-source-record.js';
import type { Runner } from '../internals/private-members.js';
import type { PooledConnection } from './pooled-connection.js';

/**
 * Keeps a call's connection between the end of its transaction and its release. End hooks, such as a subscriber's `afterTransactionCommit`,
 * still use the connection in that time, for example to reset a session setting such as `app.tenant_id`.
 */
export class EndedConnection {
  /** How many queries and transactions of subscribers are using the connection. */
  private loans = 0;
  private areHooksOver = false;
  private isUnclean = false;

  /**
   * Keeps the connection of a locked call whose transaction has just ended, for hooks such as `afterTransactionCommit`.
   *
   * @param onRelease - called just before the connection goes back to the pool
   */
  constructor(
    private readonly connection: PooledConnection,
    private readonly call: ConnectedCall,
    source: DataSourceRecord,
    private readonly onRelease: () => void,
  ) {
    // A hook such as `afterTransactionCommit` may occupy this connection while it waits for a second one from a full pool. The library
    // breaks that deadlock by calling `giveUpConnection`: at once if locked calls fill the pool, and otherwise after a few seconds without
    // progress.
    // The connection is closed instead of reused, because the hook may not have reset its session settings yet.
    call.giveUpConnection = () => {
      if (this.loans > 0) return;
      source.warnOnce(CONNECTION_GIVEN_UP_WARNING);
      connection.destroy('an end hook needed its place in the pool');
    };
  }

  /** The runner that has the connection. Undefined once the hooks are over, or the connection has ended. */
  get runner(): Runner | undefined {
    const { runner, endReason } = this.connection;
    return this.areHooksOver || endReason !== undefined ? undefined : (runner as unknown as Runner);
  }

  runHooks(hooks: () => Promise<void>): Promise<void> {
    return runStartedBy([this.call], hooks);
  }

  /** Lends the runner to a subscriber. The connection is kept until {@link takeBack}, even if the subscriber doesn't await its work. */
  lend(): Runner | undefined {
    const { runner } = this;
    if (runner !== undefined) this.loans += 1;
    return runner;
  }

  /** Records that a subscriber has finished with the runner that it got from {@link lend}. Returns false for any other runner. */
  takeBack(runner: object): boolean {
    if (runner !== this.connection.runner) return false;
    this.loans -= 1;
    if (this.areHooksOver) void this.release();
    return true;
  }

  /**
   * Returns the connection to the pool, once hooks such as `afterTransactionCommit` are over. With `isUnclean`, the connection is ended
   * instead, because it may still have a session setting, such as a tenant id, that its next user must not get.
   */
  release(isUnclean = false): Promise<void> | undefined {
    this.areHooksOver = true;
    this.isUnclean ||= isUnclean;
    if (this.loans > 0) return undefined;
    this.onRelease();
    if (this.isUnclean) this.connection.destroy('its session was not reset');
    return this.connection.returnToPool();
  }
}

const CONNECTION_GIVEN_UP_WARNING =
  "A subscriber needed a second connection after a locked call's transaction, and the pool was full. Its own connection was closed, so " +
  "its later queries lack that session's settings, such as a tenant. Send its queries through event.manager, or enlarge the pool.";
