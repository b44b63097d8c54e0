/**
 * An optional stored procedure on MySQL, which version 5 of the lock table's schema adds. It begins a transaction, waits for a lock and
 * locks the entity's row in one round trip.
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

/**
 * A block of the procedure that prepares and runs the SQL in the session variable `@distributed_lock_query`. It does nothing if the server
 * has reached its limit of prepared statements.
 */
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

/**
 * The start of the stored procedure that waits for a lock. It declares the variables, and begins a transaction. The parameter `way` changes
 * that: `again` reuses the open transaction, and `commit and try` first commits the previous one.
 */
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
 * The part of the procedure that locks the key's row in the lock table. It sets the variable `taken` above 0 if the call has got the lock.
 *
 * The waiting SELECT is a prepared statement with the lock's id in its text. Only then does the process list show which lock a session
 * waits for.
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
 * A mode in which the stored procedure {@link acquireV5Procedure} only waits for a key's existing row, and doesn't begin, commit or insert.
 * It is for a transaction that already holds other locks, which a commit would release.
 *
 * The mode is sent as NULL in the procedure's parameter `way`. That skips those steps, because each is inside an IF that compares `way`,
 * and a comparison with NULL is never true.
 */
export const ONLY_WAIT = 'only wait';

/**
 * The arguments that pass the session's SQL mode, character set and collation to {@link acquireV5Procedure}. Without them, the procedure
 * would parse the query for the entity's row with the settings of the session that created the procedure.
 */
export const OWN_SETTINGS_V5 = '@@sql_mode, @@character_set_connection, @@collation_connection';

/**
 * The stored procedure that begins a transaction, waits for a lock and issues its fencing token. It then runs the parameter `row_query`,
 * which locks and reads an entity's row, with the privileges of the calling user. It also takes the named lock `tag_lock`, by which other
 * connections find this session.
 *
 * The procedure skips `row_query` if the server would garble its non-ASCII characters. The library then sends that query separately.
 * Garbling happens if the calling session (`own_characters`) has another character set than the session that created the procedure
 * (`character_set_client`).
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
