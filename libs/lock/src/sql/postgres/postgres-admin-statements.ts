/** The statements that inspect or end the locks and sessions of other connections on PostgreSQL. */
import type { Grant } from '../dialect.js';
import { hasCode } from '../database-errors.js';
import type { LockIdentity, LockTable } from '../lock-table.js';
import { literal, NOW, tagComment } from './postgres.js';
import { grantKey } from './postgres-routines.js';
import { currentAdvisoryKey } from './postgres-schema.js';
import type { AdminStatements } from '../admin-statements.js';
import type { Statements } from '../statement-script.js';
import { endSessionsByNumber, type Pgpool } from './pgpool.js';

export class PostgresAdminStatements implements AdminStatements {
  constructor(
    private readonly table: LockTable,
    private readonly pgpool: Pgpool,
  ) {}

  inspect({ id }: LockIdentity): Statements {
    // If the role may not call `pg_blocking_pids()`, the query is repeated without that function. A CASE in the SQL can't avoid the error,
    // because PostgreSQL checks the privilege before it runs the query.
    return (session) =>
      session.run(this.selectSessions(id, ROOT_BLOCKER)).catch((error: unknown) => {
        if (!hasCode(error, NO_RIGHT)) throw error;
        return session.run(this.selectSessions(id, NO_BLOCKER));
      });
  }

  private selectSessions(id: string, blocker: string): string {
    const late = `SELECT max(g.objid::bigint) FROM locks g WHERE g.pid = l.pid AND g.objsubid = 2 AND g.classid::bigint = ${grantKey(literal(id))}`;
    return (
      `WITH locks AS (SELECT * FROM pg_locks WHERE locktype = 'advisory')
      SELECT l.granted AS granted, l.pid AS pid, a.application_name AS application, a.client_addr AS address,
        extract(epoch FROM a.xact_start) * 1000 + coalesce((${late}), 0) AS since, ${NOW} AS clock,
        root.pid IS NOT NULL AS is_blocked, root.pid AS blocker, b.application_name AS blocker_application, b.client_addr AS blocker_address
      FROM locks l LEFT JOIN pg_stat_activity a ON a.pid = l.pid
      LEFT JOIN LATERAL (${blocker}) root ON TRUE LEFT JOIN pg_stat_activity b ON b.pid = root.pid
      WHERE ${ofAdvisoryLock(currentAdvisoryKey(this.table, id))}
      ORDER BY l.granted DESC, a.query_start;` +
      `SELECT taken_at AS taken_at FROM ${this.table.path} WHERE id = ${literal(id)} AND held_until > ${NOW}`
    );
  }

  forceRelease({ id }: LockIdentity): Statements {
    const { path } = this.table;
    const unreserve = `UPDATE ${path} SET held_until = 0 WHERE id IN
        (SELECT id FROM ${path} WHERE id = ${literal(id)} AND held_until > ${NOW} FOR UPDATE SKIP LOCKED)
      RETURNING id AS ended`;
    const holder = `FROM pg_locks l WHERE ${ofAdvisoryLock(currentAdvisoryKey(this.table, id))} AND l.granted`;
    if (!this.pgpool.isAbsent) return endSessionsByNumber(holder, `${unreserve};`);
    return `${unreserve};SELECT pg_terminate_backend(l.pid) AS ended, l.pid AS session
      ${holder}`;
  }

  cancelWait(tag: string): string {
    return `${this.cancelAbandoned(tag)} AND query ~ 'distributed_lock_(take|wait)'`;
  }

  // A wait for a row must be cancelled from outside, because PostgreSQL's `lock_timeout` starts again whenever the row gets a new holder.
  cancelRowWait(tag: string): string {
    return `${this.cancelWait(tag)} AND wait_event IN ('tuple', 'transactionid')`;
  }

  // Cancels a statement that still waits for a lock although its connection was closed. The statement is recognized by an SQL comment with
  // the connection's random id (`tag`). That comment may be anywhere in the query, because a tracing library can put its own first.
  //
  // This has no effect if the application's connections run `SET role`, because that role can't see or cancel the login user's queries.
  cancelAbandoned(tag: string): string {
    return `SELECT pg_cancel_backend(pid) FROM pg_stat_activity
      WHERE strpos(query, '${tagComment(tag)}') > 0 AND wait_event_type = 'Lock'`;
  }

  // Idle sessions are not killed. Behind PgBouncer, an idle session still shows the last statement of a client that no longer uses it.
  endOrphan(tag: string): Statements {
    const orphan = `FROM pg_stat_activity WHERE pid <> pg_backend_pid()
      AND strpos(query, '${tagComment(tag)}') > 0 AND state <> 'idle'`;
    return this.pgpool.isAbsent ? `SELECT pg_terminate_backend(pid) ${orphan}` : endSessionsByNumber(orphan);
  }

  // The transaction's age is checked too, because behind PgBouncer the session may by now run a later transaction of another call. The
  // factor 0.99 allows for clocks that run at slightly different speeds.
  lookAtWork(session: number, age: number): string {
    return `SELECT 1 AS works FROM pg_stat_activity WHERE pid = ${session} AND state = 'active'
      AND xact_start <= clock_timestamp() - interval '${Math.floor(age * 0.99)} ms'`;
  }

  // Kills a holder's session if it is still running a query. The session's transaction must be at least `age` milliseconds old, so that a
  // later transaction in the same session is spared.
  //
  // `_tag`, the connection's random id, can't identify the session here, because the application's own queries don't contain it.
  endWork({ session }: Grant, _tag: string, age: number): string {
    return `SELECT pg_terminate_backend(${session}) WHERE EXISTS (${this.lookAtWork(session, age)})`;
  }
}

/**
 * A subquery for the session that ultimately blocks the lock's holder (`l` in the outer query). It follows the chain of blockers to its
 * start. Sessions that only wait for the same row block the holder too, but killing them would free nothing.
 */
const ROOT_BLOCKER = `WITH RECURSIVE chain (pid) AS (
          SELECT unnest(pg_blocking_pids(l.pid)) WHERE l.granted UNION SELECT unnest(pg_blocking_pids(pid)) FROM chain)
        SELECT pid FROM chain WHERE pid <> l.pid ORDER BY cardinality(pg_blocking_pids(pid)) LIMIT 1`;

/** An empty replacement for the subquery that finds the blocking session. It is used if the role may not call `pg_blocking_pids()`. */
const NO_BLOCKER = 'SELECT 0 AS pid WHERE FALSE';
const NO_RIGHT = '42501'; // insufficient_privilege

/**
 * A statement that cancels the query of the session `blocked`, but only if the session `own` is blocking that query. It must run in `own`,
 * and returns a row if it has cancelled the query. Both arguments are the process ids that the driver got at login. A proxy reports other
 * ids than the server's, so behind a proxy nothing is cancelled.
 */
export function cancelIfBlockedBy(own: number, blocked: number): string {
  return `SELECT pg_cancel_backend(${blocked}) WHERE pg_backend_pid() = ${own} AND ${own} = ANY(pg_blocking_pids(${blocked}))`;
}

/**
 * The SQL condition for the rows of `pg_locks` that belong to the advisory lock with this key. `pg_locks` splits the 64-bit key into
 * `classid` and `objid`.
 */
function ofAdvisoryLock(key: string): string {
  return (
    `l.locktype = 'advisory' AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database()) ` +
    `AND (l.classid::bigint << 32 | l.objid::bigint) = ${key} AND l.objsubid = 1`
  );
}
