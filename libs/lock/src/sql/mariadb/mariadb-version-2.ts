import type { LockTable } from '../lock-table.js';
import { literal, MICROSECONDS, NOW } from '../mysql-family/mysql-family.js';
import { answerOf, lockOwnRow, holderLock, TRY } from './mariadb-routines.js';

/** Waits for a lock, locks an entity's row by `row_query`, and gives a token. Released: a test compares it letter by letter. */
export function takeProcedure(table: LockTable): string {
  const { path, sequence, take } = table;
  return `CREATE OR REPLACE PROCEDURE ${take}(lock_id varchar(64) CHARACTER SET ascii,
      lock_name varchar(1024) CHARACTER SET utf8mb4, way varchar(16) CHARACTER SET ascii, silence int, hold bigint,
      new_caller bigint, row_query text CHARACTER SET utf8mb4) SQL SECURITY INVOKER
    BEGIN
      DECLARE begun DATETIME(6) DEFAULT UTC_TIMESTAMP(6);
      DECLARE held, owner, taken BIGINT DEFAULT NULL;
      DECLARE tries BOOLEAN DEFAULT way = '${TRY}';
      ${lockOwnRow(table)}
      IF held > ${NOW} AND owner <> new_caller THEN
        SET taken = LEAST(-1, ${NOW} - held); -- the clock may have moved on since the comparison
      ELSEIF held IS NOT NULL THEN
        SET @distributed_lock_found = 1;
        IF row_query <> '' THEN
          SET @distributed_lock_found = 0;
          EXECUTE IMMEDIATE row_query;
        END IF;
        IF @distributed_lock_found = 0 THEN
          SET taken = 0;
        ELSE
          IF @distributed_lock_lifted IS NULL THEN
            EXECUTE IMMEDIATE CONCAT(${literal(`DO SETVAL(${sequence}, `)}, ${MICROSECONDS}, ')');
            SET @distributed_lock_lifted = TRUE;
          END IF;
          SET taken = NEXTVAL(${sequence});
          DO GET_LOCK(${holderLock('lock_id')}, 0);
          IF hold > 0 THEN
            UPDATE ${path} SET taken_at = ${NOW}, held_until = ${NOW} + hold, caller = new_caller WHERE id = lock_id;
          END IF;
        END IF;
      END IF;
      IF tries AND (taken IS NULL OR taken <= 0) THEN ROLLBACK; END IF;
      SELECT ${answerOf('taken')} AS taken;
    END`;
}
