import type { Fence } from '../fence.js';
import { partOf } from '../lock-table.js';
import { compound, limitWaiting, MARIADB, writeFence } from './mariadb.js';
import { literal, MIN_WAIT_MS, seconds, upsertLock } from '../mysql-family/mysql-family.js';
import { answerOf, beginSilently, STATE, TRY, type Way } from './mariadb-routines.js';
import { MARIADB_SCHEMA } from './mariadb-schema.js';
import { inSavepoint, type LockWish, UNDO_SAVEPOINT } from '../dialect.js';
import { MariadbOversight } from './mariadb-oversight.js';
import { fromLockedRow, MysqlFamilyDialect, selectRow } from '../mysql-family/mysql-family-dialect.js';

/** MariaDB 10.6 and later. Its row locks keep the order of their waiters, and each job is one compound statement. */
export class MariadbDialect extends MysqlFamilyDialect {
  readonly sql = MARIADB;
  readonly schema = MARIADB_SCHEMA;
  readonly oversight = new MariadbOversight(this.table);
  readonly servers = 'MariaDB 10.6 or later.';
  // Without a limit, because the user's `max_statement_time` could interrupt it after the COMMIT.
  readonly commit = `${limitWaiting(0)} FOR CALL ${this.table.end}(TRUE)`;
  readonly restore = compound([
    'DO RELEASE_ALL_LOCKS()',
    'SET SESSION idle_transaction_timeout = @distributed_lock_idle, @distributed_lock_idle = NULL',
  ]);
  readonly undoJoin = compound(UNDO_SAVEPOINT);

  begin(wish: LockWish): string {
    return `${limitWaiting(wish.waitTime)} FOR ${this.take({ ...wish, holdAtLeast: 0 }, 'begin')}`;
  }

  commitAndTry(wish: LockWish): string {
    const take = this.take(wish, TRY);
    if (this.schemaVersion > 2) return `${limitWaiting(0)} FOR ${take}`;
    // A migration may have dropped the procedure, and the right to call it, while the lock was held. The commit must not fail.
    return compound([`DECLARE EXIT HANDLER FOR 1305, 1370 CALL ${this.table.end}(TRUE)`, take], 0);
  }

  join(wish: LockWish, isAdopted: boolean): string {
    const { id, name } = wish.lock;
    // Under REPEATABLE READ, the procedure would take the snapshot before its wait, and lock the gap of a missing row. The
    // comment lets inspect and cancelWait find the waiter.
    const lockFirst = upsertLock(this.table, `'${id}'`, literal(name), '/* FOR UPDATE */');
    return nested([...(isAdopted ? [lockFirst] : []), this.take(wish, 'join')], wish.waitTime);
  }

  adopt(ttl: number): string {
    return compound([
      'DECLARE begun DATETIME(6) DEFAULT UTC_TIMESTAMP(6)',
      'IF @distributed_lock_idle IS NULL THEN SET @distributed_lock_idle = @@idle_transaction_timeout; END IF',
      this.limitSilence(ttl),
      `SELECT ${answerOf('0')} AS taken`,
    ]);
  }

  reserve(wish: LockWish): string {
    return compound([this.take({ ...wish, read: undefined }, 'begin'), this.commit], wish.waitTime);
  }

  private take({ lock, row, read, ttl, holdAtLeast, caller }: LockWish, way: Way): string {
    const { table } = this;
    const rowQuery =
      row === undefined
        ? ''
        : `SELECT 1 INTO ${STATE} ${fromLockedRow(row)}${way === TRY ? ' SKIP LOCKED' : ''}`;
    const hold = Math.ceil(holdAtLeast);
    const wish = `'${lock.id}', ${literal(lock.name)}, '${way}', ${seconds(ttl)}, ${hold}, ${caller}`;
    const select = row === undefined || read === undefined ? [] : [selectRow(row, read)];
    if (this.schemaVersion === 2) {
      const take = `CALL ${table.take}(${wish}, ${literal(rowQuery)})`;
      return select.length === 0 ? take : compound([take, ...select]);
    }
    const wait = `CALL ${partOf(table, 'wait')}(${wish}, ${row !== undefined})`;
    if (row === undefined) return wait;
    return compound([
      wait,
      `IF ${STATE} = 1 THEN SET ${STATE} = 0; ${rowQuery}; END IF`,
      `CALL ${partOf(table, 'grant')}('${lock.id}', ${way === TRY}, ${hold}, ${caller})`,
      ...select,
    ]);
  }

  beginFenced(fences: readonly Fence[], waitTime: number, ttl: number): string {
    const begin = ['DECLARE begun DATETIME(6) DEFAULT UTC_TIMESTAMP(6)', beginSilently(seconds(ttl))];
    const write = fences.map((fence) => writeFence(this.table, fence));
    return compound([...begin, ...write, `SELECT ${answerOf('0')} AS taken`], waitTime);
  }

  needsProcedures(isAdopted: boolean): boolean {
    return !isAdopted;
  }

  fence(fences: readonly Fence[], waitTime: number): string {
    const write = fences.map((fence) => writeFence(this.table, fence));
    return nested(write, waitTime);
  }

  limitSilence(duration: number): string {
    return `SET SESSION idle_transaction_timeout = ${seconds(duration)}`;
  }
}

/**
 * Runs statements in an open transaction. Only `max_statement_time` may end their wait: a lock wait timeout would roll back
 * the whole transaction where the server has `innodb_rollback_on_timeout`.
 */
function nested(statements: readonly string[], waitTime: number): string {
  return compound(inSavepoint(statements), Math.max(waitTime, MIN_WAIT_MS));
}
