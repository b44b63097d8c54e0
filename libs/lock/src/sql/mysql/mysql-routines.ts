/**
 * The SQL of the basic stored procedures with which `typeormLock()` takes and releases locks on MySQL. They belong to version 3 of the lock
 * table's schema.
 */
import { type LockTable, partOf } from '../lock-table.js';
import { LOCK_NOWAIT, NO_SUCH_SAVEPOINT, WAITING_COMMENT } from './mysql.js';
import { MICROSECONDS, NOW, upsertLock } from '../mysql-family/mysql-family.js';

/**
 * The transaction in which a stored procedure takes a lock:
 *
 * - `begin`: a new transaction.
 * - `again`: the still empty transaction of an earlier attempt with `begin`.
 * - `join`: the transaction of another locked call.
 * - `adopted`: a transaction that the application has begun, and that has already locked the key's row.
 *
 * The procedures also accept `commit and try`, which commits first, doesn't wait, and inserts no row. No lock request uses it. The library
 * uses it only for a harmless test call that checks the installed procedures.
 */
export type AcquireMode = 'begin' | 'again' | 'join' | 'adopted';

/**
 * The name of a `GET_LOCK` lock that a holder takes only so that other sessions can look up its session id. No call waits for this named
 * lock.
 *
 * @param database - SQL for the name of the lock table's database. Inside a stored procedure, that is the current database.
 */
export function holderLock(id: string, database = 'DATABASE()'): string {
  return `SHA2(CONCAT(${database}, ${id}), 256)`;
}

/**
 * The name of the `GET_LOCK` lock that a session holds while it inserts a key's row into the lock table, so that only one session does so
 * at a time.
 */
export function creatorLock(id: string, database?: string): string {
  return holderLock(`${id}, ' new'`, database);
}

/** The SELECT with which a stored procedure responds to a lock request. `Dialect.grantOf` parses its result. */
export function grantResultOf(token: string): string {
  return `SELECT CONCAT(${token}, ' ', CONNECTION_ID(), ' ', TIMESTAMPDIFF(MICROSECOND, begun, UTC_TIMESTAMP(6)) / 1000, ' ',
        @@innodb_rollback_on_timeout + 0) AS taken`;
}

/**
 * A statement that makes the server end the session if it is idle for this many seconds. {@link RESTORE_SILENCE} restores the previous
 * timeout. `net_write_timeout` is not lowered, because that would also end a healthy holder that reads a stream slowly.
 */
export function limitSilence(silence: number | string): string {
  return `SET @distributed_lock_idle = ${OWN_SILENCE}, SESSION wait_timeout = ${silence}`;
}

const OWN_SILENCE = 'CAST(COALESCE(@distributed_lock_idle, @@wait_timeout) AS UNSIGNED)';

export const RESTORE_SILENCE = `SET SESSION wait_timeout = ${OWN_SILENCE}, @distributed_lock_idle = NULL`;

/**
 * A savepoint that is set at the start of each transaction. MySQL doesn't tell a procedure whether a transaction is open, so the commit
 * checks whether this savepoint still exists.
 */
const BEGUN = 'SAVEPOINT distributed_lock_begun';

/**
 * The statements that begin a transaction with READ COMMITTED. Under the default level, every query would read the snapshot of the first
 * query, however old that is.
 */
export const BEGIN = `SET TRANSACTION ISOLATION LEVEL READ COMMITTED; START TRANSACTION; ${BEGUN}`;

/** The clause for a COMMIT or ROLLBACK that only ends the transaction, whatever the session's `completion_type` says. */
export const NO_CHAIN_NO_RELEASE = 'AND NO CHAIN NO RELEASE';

/**
 * The statements that a stored procedure runs before its COMMIT or ROLLBACK. They set the variable `was_open` to false if the transaction
 * has already ended.
 *
 * They also release the session's named locks (`GET_LOCK`). That must happen before the commit, because the commit lets the next holder in,
 * and the next holder needs the same named locks at once.
 */
export const BEFORE_END = `BEGIN
        DECLARE CONTINUE HANDLER FOR ${NO_SUCH_SAVEPOINT} SET was_open = FALSE;
        RELEASE ${BEGUN};
      END;
      DO RELEASE_ALL_LOCKS()`;

/**
 * A block of a stored procedure that sets the variable `taken` to the next fencing token.
 *
 * MySQL has no sequences. So the block inserts a row into a table with AUTO_INCREMENT, and rolls the row back. The counter still rises, and
 * the table stays empty.
 *
 * Tokens must keep rising after a crash or failover, which both lose the counter. So each new session first raises the counter to the
 * current time in microseconds.
 *
 * The block needs READ COMMITTED. Under REPEATABLE READ, the rolled-back row would leave a gap lock that blocks all other calls.
 */
export function drawToken({ sequence }: LockTable): string {
  return `BEGIN
        DECLARE own_id BIGINT UNSIGNED DEFAULT LAST_INSERT_ID();
        SAVEPOINT distributed_lock_token;
        IF @distributed_lock_lifted IS NULL THEN
          INSERT INTO ${sequence} (token, session) VALUES (${MICROSECONDS}, CONNECTION_ID());
          SET @distributed_lock_lifted = TRUE;
        END IF;
        INSERT INTO ${sequence} (session) VALUES (CONNECTION_ID());
        ROLLBACK TO SAVEPOINT distributed_lock_token;
        SET taken = LAST_INSERT_ID(), own_id = LAST_INSERT_ID(own_id);
      END`;
}

/** The stored procedure that sets the session's idle timeout, and begins a transaction unless one is open (`is_open`). It takes no lock. */
export function beginProcedure(table: LockTable): string {
  return `CREATE PROCEDURE IF NOT EXISTS ${partOf(table, 'begin')}(silence int, is_open boolean) SQL SECURITY INVOKER
    BEGIN
      DECLARE begun DATETIME(6) DEFAULT UTC_TIMESTAMP(6);
      ${limitSilence('silence')};
      IF NOT is_open THEN ${BEGIN}; END IF;
      ${grantResultOf('0')};
    END`;
}

/**
 * The stored procedure that commits or rolls back, and restores the session's previous idle timeout. It returns whether a transaction was
 * still open.
 */
export function endProcedure({ end }: LockTable): string {
  return `CREATE PROCEDURE IF NOT EXISTS ${end}(is_done boolean) SQL SECURITY INVOKER
    BEGIN
      DECLARE was_open INT DEFAULT TRUE;
      ${BEFORE_END};
      IF is_done THEN COMMIT ${NO_CHAIN_NO_RELEASE}; ELSE ROLLBACK ${NO_CHAIN_NO_RELEASE}; END IF;
      ${RESTORE_SILENCE};
      SELECT was_open AS was_open;
    END`;
}

/** The stored procedure that returns a new fencing token. It commits, so it must be called on a connection without an open transaction. */
export function drawProcedure(table: LockTable): string {
  return `CREATE PROCEDURE IF NOT EXISTS ${partOf(table, 'draw')}() SQL SECURITY INVOKER
    BEGIN
      DECLARE taken BIGINT;
      ${BEGIN};
      ${drawToken(table)};
      COMMIT ${NO_CHAIN_NO_RELEASE};
      SELECT CONCAT(taken) AS taken;
    END`;
}

/**
 * The part of a stored procedure that locks the key's row without waiting, and inserts the row if it is missing. `read` is the SELECT that
 * reads the row into the variable `held`. That variable stays NULL if the row could not be locked.
 *
 * A `GET_LOCK` lock lets only one session at a time look for a missing row and insert it. Otherwise several sessions could wait in an
 * INSERT for the same uncommitted row, and would deadlock if that row is rolled back. The new row is committed at once, unless the
 * transaction belongs to another locked call.
 */
export function tryOwnRow(table: LockTable, read: string): string {
  return `${read} FOR UPDATE SKIP LOCKED;
        IF held IS NULL AND way <> 'commit and try' THEN
          IF GET_LOCK(${creatorLock('lock_id')}, 0) THEN
            BEGIN
              DECLARE EXIT HANDLER FOR ${LOCK_NOWAIT} SET held = NULL;
              ${read} FOR UPDATE NOWAIT;
              IF held IS NULL THEN
                ${upsertLock(table, 'lock_id', 'lock_name', WAITING_COMMENT)};
                IF way <> 'join' THEN COMMIT ${NO_CHAIN_NO_RELEASE}; ${BEGIN}; END IF;
                ${read} FOR UPDATE SKIP LOCKED;
              END IF;
            END;
            DO RELEASE_LOCK(${creatorLock('lock_id')});
          END IF;
        END IF`;
}

/**
 * The stored procedure that takes a lock if it is free. Its COMMENT stores the version of the lock table's schema. It returns a number:
 * - Above 0: the call has the lock, and the number is its fencing token. In a transaction that the application has begun, it is just 1.
 * - 0: another session holds the lock.
 * - Below 0: another call's `holdAtLeast` blocks the lock. For example, -500 means for another 500 ms.
 *
 * Inside the transaction of another locked call (mode `join`), the procedure checks for a `holdAtLeast` before it locks the key's row.
 * Otherwise a refused call would leave the row locked until that transaction ends.
 */
export function grantProcedure(table: LockTable): string {
  const read = `SELECT held_until, caller INTO held, owner FROM ${table.path} WHERE id = lock_id`;
  const isKept = `held > ${NOW} AND owner <> new_caller`;
  return `CREATE PROCEDURE IF NOT EXISTS ${partOf(table, 'grant')}(lock_id varchar(64) CHARACTER SET ascii,
      lock_name varchar(1024) CHARACTER SET utf8mb4, way varchar(16) CHARACTER SET ascii, silence int, new_caller bigint)
      SQL SECURITY INVOKER COMMENT '3'
    BEGIN
      DECLARE begun DATETIME(6) DEFAULT UTC_TIMESTAMP(6);
      DECLARE held, owner, taken BIGINT;
      DECLARE was_open INT DEFAULT TRUE;
      IF way = 'commit and try' THEN
        ${BEFORE_END};
        COMMIT ${NO_CHAIN_NO_RELEASE};
        SELECT was_open AS was_open;
        IF silence <> @@wait_timeout THEN ${limitSilence('silence')}; END IF;
        ${BEGIN};
      ELSEIF way = 'begin' THEN
        ${limitSilence('silence')};
        ${BEGIN};
      ELSEIF way = 'join' THEN
        SELECT ${NOW} - held_until INTO taken FROM ${table.path}
          WHERE id = lock_id AND held_until > ${NOW} AND caller <> new_caller;
      END IF;
      IF taken IS NULL THEN
        ${tryOwnRow(table, read)};
        SET taken = IF(${isKept}, ${NOW} - held, held IS NOT NULL);
      END IF;
      IF taken > 0 THEN
        DO GET_LOCK(${holderLock('lock_id')}, 0);
        IF way <> 'adopted' THEN ${drawToken(table)}; END IF;
      END IF;
      ${grantResultOf('taken')};
    END`;
}
