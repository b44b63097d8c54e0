/**
 * An optional stored procedure on MySQL that writes a fencing token. Version 4 of the lock table's schema adds it. This file also has the
 * SQL that is shared with the other optional procedure, in `mysql-acquire-procedure.ts`.
 *
 * Both procedures only save round trips: they lock the same rows, in the same order, as the ordinary statements. If a procedure skips a
 * step, the library does that step with the ordinary statements.
 */
import { type LockTable, partOf } from '../lock-table.js';
import { NOW } from '../mysql-family/mysql-family.js';
import { grantResultOf, BEGIN, limitSilence } from './mysql-routines.js';
import { LOCK_NOWAIT, WAITING_COMMENT } from './mysql.js';

/** The name of the prepared statement that a stored procedure runs, and of the session variable that holds its SQL. */
export const QUERY = 'distributed_lock_query';

/**
 * A statement inside a stored procedure that saves the session's lock wait timeout, and sets a new one. The procedure's parameter
 * `patience` is the new timeout, in seconds.
 */
export const SET_WAIT_TIMEOUT =
  'SET @distributed_lock_wait = @@innodb_lock_wait_timeout, SESSION innodb_lock_wait_timeout = patience';

export const RESTORE_SESSION = `SET SESSION innodb_lock_wait_timeout = CAST(COALESCE(@distributed_lock_wait, @@innodb_lock_wait_timeout) AS UNSIGNED),
          @distributed_lock_wait = NULL, @distributed_lock_held = NULL, @${QUERY} = NULL`;

/** Restores the session after a failed CALL. The client must send this, because no handler in a procedure catches a `KILL QUERY`. */
export const CLEAN_UP: readonly string[] = [RESTORE_SESSION, `DEALLOCATE PREPARE ${QUERY}`];

/**
 * The stored procedure that writes a fencing token to its key's row in the lock table. It returns the key's highest token, in the columns
 * that `SqlDatabase.fence` describes. It needs READ COMMITTED.
 *
 * The procedure can also begin the transaction first. For that, pass the session's idle timeout in the parameter `silence`. The response
 * then also has the row that `distributed_lock_begin` would return.
 *
 * If another transaction has locked the key's row, the procedure skips the write instead of waiting. It waits only when it inserts a new
 * row, and another transaction blocks that INSERT by a gap lock or by inserting the same row.
 */
export function fenceProcedure(table: LockTable): string {
  const { path } = table;
  const read = `SELECT GREATEST(token, new_token), fenced_by INTO highest, origin FROM ${path} WHERE id = lock_id FOR UPDATE NOWAIT`;
  return `CREATE PROCEDURE IF NOT EXISTS ${partOf(table, 'fence')}(lock_id varchar(64) CHARACTER SET ascii,
      lock_name varchar(1024) CHARACTER SET utf8mb4, new_token bigint, silence int, patience int)
      SQL SECURITY INVOKER COMMENT '4'
    BEGIN
      DECLARE begun DATETIME(6) DEFAULT UTC_TIMESTAMP(6);
      DECLARE highest BIGINT;
      DECLARE origin varchar(16) CHARACTER SET utf8mb4;
      IF silence IS NOT NULL THEN
        ${limitSilence('silence')};
        ${BEGIN};
      END IF;
      BEGIN
        DECLARE EXIT HANDLER FOR ${LOCK_NOWAIT} BEGIN END;
        ${read};
        IF highest IS NULL THEN
          ${SET_WAIT_TIMEOUT};
          INSERT INTO ${path} (id, name, token, fenced_by, taken_at) VALUES (lock_id, lock_name, new_token, 'lease', ${NOW})
            ON DUPLICATE KEY UPDATE ${WAITING_COMMENT} token = GREATEST(token, new_token), taken_at = ${NOW};
          ${RESTORE_SESSION};
          ${read};
        ELSE
          UPDATE ${path} SET token = highest, taken_at = ${NOW} WHERE id = lock_id;
        END IF;
        SELECT highest AS seen, origin AS source, ${NOW} AS clock;
      END;
      IF silence IS NOT NULL THEN ${grantResultOf('0')}; END IF;
    END`;
}
