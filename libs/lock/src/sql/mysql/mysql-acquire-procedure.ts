/**
 * The stored procedure of schema version 5 on MySQL. It begins a transaction, waits for a lock and locks the entity's row in one round
 * trip.
 */
import { type LockTable, partOf } from '../lock-table.js';
import { NOW } from '../mysql-family/mysql-family.js';
import { readableLiteral } from '../mysql-family/mysql-family-schema.js';
import {
  grantResultOf,
  BEFORE_END,
  BEGIN,
  drawToken,
  holderLock,
  limitSilence,
  NO_CHAIN_NO_RELEASE,
  tryOwnRow,
} from './mysql-routines.js';
import { SET_WAIT_TIMEOUT, QUERY, RESTORE_SESSION } from './mysql-fence-procedure.js';
import { WAITING_COMMENT } from './mysql.js';

const TOO_MANY_PREPARED = 1461;

/** Runs the text in the variable, unless the server allows no further prepared statement. */
const EXECUTE = `BEGIN
          DECLARE EXIT HANDLER FOR ${TOO_MANY_PREPARED} BEGIN END;
          PREPARE ${QUERY} FROM @${QUERY};
          EXECUTE ${QUERY};
          DEALLOCATE PREPARE ${QUERY};
        END`;

const ACQUIRE_PARAMETERS = `lock_id varchar(64) CHARACTER SET ascii,
      lock_name varchar(1024) CHARACTER SET utf8mb4, way varchar(16) CHARACTER SET ascii, silence int, new_caller bigint,
      patience int, row_query mediumtext CHARACTER SET utf8mb4, own_mode varchar(1024) CHARACTER SET ascii,
      own_characters varchar(64) CHARACTER SET ascii, own_collation varchar(64) CHARACTER SET ascii`;

/** Declares the variables, and commits and begins as `way` says. */
const BEGIN_ACQUIRING = `DECLARE begun DATETIME(6) DEFAULT UTC_TIMESTAMP(6);
      DECLARE held, taken BIGINT;
      DECLARE was_open INT DEFAULT TRUE;
      IF way = 'commit and try' THEN
        ${BEFORE_END};
        COMMIT ${NO_CHAIN_NO_RELEASE};
        SELECT was_open AS was_open;
      END IF;
      IF way <> 'again' THEN
        ${limitSilence('silence')};
        ${BEGIN};
      END IF`;

/**
 * Locks the row of `lock_id`, and sets `taken` above 0 if the call may have the lock.
 *
 * The wait is a prepared statement, because only then the list of processes shows which lock a session waits for.
 */
function waitForOwnRow(table: LockTable): string {
  const read = `SELECT IF(caller = new_caller, 0, held_until) INTO held FROM ${table.path} WHERE id = lock_id`;
  const from = readableLiteral(`, 0, held_until) INTO @distributed_lock_held FROM ${table.path} WHERE id = `);
  return `${tryOwnRow(table, read)};
      IF held IS NULL AND patience > 0 THEN
        ${SET_WAIT_TIMEOUT}, @distributed_lock_held = NULL,
          @${QUERY} = CONCAT('SELECT IF(caller = ', new_caller, ${from}, QUOTE(lock_id), ' FOR UPDATE ${WAITING_COMMENT}');
        ${EXECUTE};
        SET held = @distributed_lock_held;
        ${RESTORE_SESSION};
      END IF;
      SET taken = IF(held > ${NOW}, ${NOW} - held, held IS NOT NULL)`;
}

/**
 * Stands for NULL as the `way` of {@link acquireV5Procedure}. No comparison with NULL is true, so the procedure then neither begins,
 * commits nor creates a row. It only waits for an existing one, and the open transaction keeps its other locks.
 */
export const ONLY_WAIT = 'only wait';

/** The settings that {@link acquireV5Procedure} takes. A procedure would read a text with those of its creator. */
export const OWN_SETTINGS_V5 = '@@sql_mode, @@character_set_connection, @@collation_connection';

/**
 * Begins a transaction, shows the connection's tag, waits for a lock, and draws its token. With the lock it
 * runs `row_query`, which locks and reads an entity's row, with the rights of its caller.
 *
 * It leaves `character_set_client` alone, which is that of its creator. The server encodes the text in `own_characters`, and decodes
 * it with that setting. So the procedure leaves the row to its caller if these differ, and the text isn't ASCII.
 */
export function acquireV5Procedure(table: LockTable): string {
  const isReadable = `LENGTH(row_query) = CHAR_LENGTH(row_query) OR own_characters = @@character_set_client`;
  return `CREATE PROCEDURE IF NOT EXISTS ${partOf(table, 'acquire_v5')}(${ACQUIRE_PARAMETERS},
      tag_lock varchar(64) CHARACTER SET ascii) SQL SECURITY INVOKER COMMENT '5'
    BEGIN
      ${BEGIN_ACQUIRING};
      DO GET_LOCK(tag_lock, 0);
      ${waitForOwnRow(table)};
      IF taken > 0 THEN
        DO GET_LOCK(${holderLock('lock_id')}, 0);
        ${drawToken(table)};
        IF row_query IS NOT NULL AND (${isReadable}) THEN
          SET @${QUERY} = row_query, SESSION sql_mode = own_mode, collation_connection = own_collation;
          ${EXECUTE};
          SET @${QUERY} = NULL;
        END IF;
      END IF;
      ${grantResultOf('taken')};
    END`;
}
