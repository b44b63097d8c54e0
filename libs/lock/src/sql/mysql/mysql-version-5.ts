import { type LockTable, partOf } from '../lock-table.js';
import { answerOf, drawToken, holderLock } from './mysql-routines.js';
import { ACQUIRE_PARAMETERS, BEGIN_ACQUIRING, EXECUTE, QUERY, waitForOwnRow } from './mysql-version-4.js';

/** The settings that {@link acquireV5Procedure} takes. A procedure would read a text with those of its creator. */
export const OWN_SETTINGS_V5 = '@@sql_mode, @@character_set_connection, @@collation_connection';

/**
 * Takes a lock like `distributed_lock_acquire` of version 4, and shows the connection's tag, also after a commit. With the lock it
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
      ${answerOf('taken')};
    END`;
}
