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
    // PostgreSQL checks the right to a function before it runs the query, so no CASE can avoid it.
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

  // `lock_timeout` begins again whenever a row changes hands.
  cancelRowWait(tag: string): string {
    return `${this.cancelWait(tag)} AND wait_event IN ('tuple', 'transactionid')`;
  }

  // The tag may stand anywhere, because a tracer can put its own comment first. A role that a login takes by `SET role` can't see or
  // cancel the queries of that login, so its abandoned waits stay.
  cancelAbandoned(tag: string): string {
    return `SELECT pg_cancel_backend(pid) FROM pg_stat_activity
      WHERE strpos(query, '${tagComment(tag)}') > 0 AND wait_event_type = 'Lock'`;
  }

  // Behind PgBouncer, an idle session shows the last statement of a client that has left it.
  endOrphan(tag: string): Statements {
    const orphan = `FROM pg_stat_activity WHERE pid <> pg_backend_pid()
      AND strpos(query, '${tagComment(tag)}') > 0 AND state <> 'idle'`;
    return this.pgpool.isAbsent ? `SELECT pg_terminate_backend(pid) ${orphan}` : endSessionsByNumber(orphan);
  }

  // With the age, because behind PgBouncer the session may be in a later transaction of another call. There is room for
  // clocks that differ.
  lookAtWork(session: number, age: number): string {
    return `SELECT 1 AS works FROM pg_stat_activity WHERE pid = ${session} AND state = 'active'
      AND xact_start <= clock_timestamp() - interval '${Math.floor(age * 0.99)} ms'`;
  }

  // The user's queries have no tag. The age tells this transaction from a later one of a session with the same number.
  endWork({ session }: Grant, _tag: string, age: number): string {
    return `SELECT pg_terminate_backend(${session}) WHERE EXISTS (${this.lookAtWork(session, age)})`;
  }
}

/**
 * The session at the head of the queue in which the holder `l` waits. Other waiters for a row block it too, but ending them frees nothing.
 */
const ROOT_BLOCKER = `WITH RECURSIVE chain (pid) AS (
          SELECT unnest(pg_blocking_pids(l.pid)) WHERE l.granted UNION SELECT unnest(pg_blocking_pids(pid)) FROM chain)
        SELECT pid FROM chain WHERE pid <> l.pid ORDER BY cardinality(pg_blocking_pids(pid)) LIMIT 1`;

/** For a role that may not call `pg_blocking_pids()`. */
const NO_BLOCKER = 'SELECT 0 AS pid WHERE FALSE';
const NO_RIGHT = '42501'; // insufficient_privilege

/**
 * Cancels the query of a session if the session that runs this blocks it, and returns a row then. Both numbers are from the logins.
 * Behind a proxy they are not the server's, and it cancels nothing.
 */
export function cancelIfBlockedBy(own: number, blocked: number): string {
  return `SELECT pg_cancel_backend(${blocked}) WHERE pg_backend_pid() = ${own} AND ${own} = ANY(pg_blocking_pids(${blocked}))`;
}

/** PostgreSQL shows the key of an advisory lock as two halves. */
function ofAdvisoryLock(key: string): string {
  return (
    `l.locktype = 'advisory' AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database()) ` +
    `AND (l.classid::bigint << 32 | l.objid::bigint) = ${key} AND l.objsubid = 1`
  );
}
