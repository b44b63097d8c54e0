import type { LockIdentity, LockTable } from '../lock-table.js';
import type { Grant } from '../dialect.js';
import { tagLock } from '../mysql-family/mysql-family.js';
import { schemaOf } from '../mysql-family/mysql-family-schema.js';
import { compound } from './mariadb.js';
import { holderLock } from './mariadb-routines.js';
import { selectKept, selectSessions } from '../mysql-family/mysql-family-dialect.js';
import type { AdminStatements } from '../admin-statements.js';

/** The LIKE pattern that finds, in the process list, a statement that waits for a lock of this library or for an entity's row. */
const WAITING = '%distributed_lock%FOR UPDATE%';

/** The statements that inspect or end the locks and sessions of other connections on MariaDB. */
export class MariadbAdminStatements implements AdminStatements {
  constructor(private readonly table: LockTable) {}

  inspect({ id }: LockIdentity): string {
    return compound([
      `DECLARE holder BIGINT DEFAULT IS_USED_LOCK(${holderLock(`'${id}'`, schemaOf(this.table))})`,
      selectSessions('holder', `%${id}%FOR UPDATE%`, WAITING),
      'SET TRANSACTION ISOLATION LEVEL READ COMMITTED',
      selectKept(this.table, id),
    ]);
  }

  lookForHolder({ id }: LockIdentity): string {
    return `SELECT 1 AS held FROM DUAL WHERE IS_USED_LOCK(${holderLock(`'${id}'`, schemaOf(this.table))}) IS NOT NULL`;
  }

  forceRelease({ id }: LockIdentity): string {
    const { path } = this.table;
    return compound([
      `DECLARE holder BIGINT DEFAULT IS_USED_LOCK(${holderLock(`'${id}'`, schemaOf(this.table))})`,
      `IF holder IS NOT NULL THEN KILL CONNECTION holder; SELECT TRUE AS ended, holder AS session; END IF`,
      // Resets `held_until`, so that the killed holder's `holdAtLeast` no longer blocks the lock. This must come after the KILL, because
      // the holder keeps that row locked until its transaction ends.
      `FOR kept IN (${selectKept(this.table, id)}) DO
        UPDATE ${path} SET held_until = 0 WHERE id = kept.id; SELECT TRUE AS ended; END FOR`,
    ]);
  }

  cancelWait(tag: string): string {
    const waits = `SELECT 1 FROM information_schema.PROCESSLIST
      WHERE ID = waiter AND INFO LIKE '${WAITING}'`;
    return compound([
      `DECLARE waiter BIGINT DEFAULT IS_USED_LOCK(${tagLock(tag)})`,
      `IF EXISTS (${waits}) THEN KILL QUERY waiter; END IF`,
    ]);
  }

  endOrphan(tag: string): string {
    return compound([
      `DECLARE orphan BIGINT DEFAULT IS_USED_LOCK(${tagLock(tag)})`,
      'IF orphan IS NOT NULL THEN KILL CONNECTION orphan; SELECT TRUE AS ended; END IF',
    ]);
  }

  // The query also checks the server's uptime, because a server that has restarted since the transaction began gives the same session ids
  // to other clients. The uptime is in whole seconds.
  lookAtWork(session: number, age: number): string {
    return `SELECT 1 AS works FROM information_schema.PROCESSLIST p, information_schema.GLOBAL_STATUS u
      WHERE p.ID = ${session} AND p.COMMAND NOT IN ('Sleep', 'Killed')
        AND u.VARIABLE_NAME = 'UPTIME' AND u.VARIABLE_VALUE >= ${Math.floor(age / 1_000)}`;
  }

  endWork({ session }: Grant, tag: string, age: number): string {
    const isAtWork = `EXISTS (${this.lookAtWork(session, age)}) AND IS_USED_LOCK(${tagLock(tag)}) = ${session}`;
    return compound([`IF ${isAtWork} THEN KILL CONNECTION ${session}; END IF`]);
  }
}
