import type { Grant } from '../dialect.js';
import { hasCode } from '../database-errors.js';
import type { LockIdentity, LockTable } from '../lock-table.js';
import { tagLock } from '../mysql-family/mysql-family.js';
import { schemaOf } from '../mysql-family/mysql-family-schema.js';
import { WAITING_COMMENT } from './mysql.js';
import { holderLock } from './mysql-routines.js';
import { hasRows, inOrder, type Script, valueOf } from '../statement-script.js';
import { selectKept, selectSessions } from '../mysql-family/mysql-family-dialect.js';
import type { AdminStatements } from '../admin-statements.js';

/**
 * The statements that inspect or end the locks and sessions of other connections on MySQL. Each KILL has an expression, which the server
 * evaluates, because ProxySQL would take a plain number for the id of one of its own clients.
 */
export class MysqlAdminStatements implements AdminStatements {
  constructor(private readonly table: LockTable) {}

  inspect({ id }: LockIdentity): Script {
    return inOrder([
      selectSessions(this.holderOf(id), `%${id}${WAITING}`, WAITING),
      selectKept(this.table, id),
    ]);
  }

  lookForHolder({ id }: LockIdentity): string {
    return `SELECT 1 AS held FROM DUAL WHERE ${this.holderOf(id)} IS NOT NULL`;
  }

  forceRelease({ id }: LockIdentity): Script {
    const endHolder: Script = async (session) => {
      const found = await session.run(`SELECT ${this.holderOf(id)} AS session`);
      const holder = Number(valueOf(found, 'session') ?? 0);
      // The KILL checks again that this session is the holder, because the session may have released the lock by now and be doing other
      // work.
      const kill = `KILL CONNECTION IF(${this.holderOf(id)} = ${holder}, ${holder}, 0)`;
      return holder === 0 ? [] : session.run(kill).then(() => found, ignoreEnded);
    };
    const unreserve = `UPDATE ${this.table.path} SET held_until = 0 WHERE id = '${id}'`;
    return inOrder([endHolder, ifFound(selectKept(this.table, id), unreserve)]);
  }

  cancelWait(tag: string): Script {
    return cancelIf(tag, `INFO LIKE '${WAITING}'`);
  }

  cancelAbandoned(tag: string): Script {
    return cancelIf(tag, "(STATE LIKE 'Waiting for % lock' OR STATE = 'Waiting for table flush')");
  }

  endOrphan(tag: string): Script {
    const orphan = `COALESCE(IS_USED_LOCK(${tagLock(tag)}), 0)`;
    return ifFound(`SELECT 1 AS found FROM DUAL WHERE ${orphan} > 0`, `KILL CONNECTION ${orphan}`);
  }

  // The query also checks the server's uptime, because a server that has restarted since the transaction began gives the same session ids
  // to other clients. The uptime is in whole seconds.
  lookAtWork(session: number, age: number): string {
    const uptime =
      "SELECT VARIABLE_VALUE FROM performance_schema.global_status WHERE VARIABLE_NAME = 'Uptime'";
    return selectSession(
      session,
      `COMMAND NOT IN ('Sleep', 'Killed') AND (${uptime}) >= ${Math.floor(age / 1_000)}`,
    );
  }

  endWork({ session }: Grant, tag: string, age: number): Script {
    const owner = `IS_USED_LOCK(${tagLock(tag)})`;
    return ifFound(this.lookAtWork(session, age), `KILL CONNECTION IF(${owner} = ${session}, ${session}, 0)`);
  }

  private holderOf(id: string): string {
    return `IS_USED_LOCK(${holderLock(`'${id}'`, schemaOf(this.table))})`;
  }
}

/**
 * The LIKE pattern that finds statements which wait for a lock in the process list. One space is replaced by the wildcard `_`, so that the
 * searching statements, which contain this pattern, don't match it themselves.
 */
const WAITING = `%${WAITING_COMMENT.replace(' ', '_')}%`;

function cancelIf(tag: string, condition: string): Script {
  const waiter = `COALESCE(IS_USED_LOCK(${tagLock(tag)}), 0)`;
  return ifFound(selectSession(waiter, condition), `KILL QUERY ${waiter}`);
}

function selectSession(session: number | string, condition: string): string {
  return `SELECT 1 AS found FROM information_schema.PROCESSLIST WHERE ID = ${session} AND ID <> CONNECTION_ID() AND ${condition}`;
}

/** Runs the statement if the query has rows, and returns those rows. */
function ifFound(query: string, statement: string): Script {
  return async (session) => {
    const found = await session.run(query);
    if (hasRows(found)) await session.run(statement).catch(ignoreEnded);
    return found;
  };
}

const NO_SUCH_SESSION = 1094;

function ignoreEnded(error: unknown): [] {
  if (!hasCode(error, NO_SUCH_SESSION)) throw error;
  return [];
}
