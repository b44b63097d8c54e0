/** The SQL of the stored procedures of schema version 3, with which `typeormLock()` takes and releases locks on MySQL. */
import { type LockTable, partOf } from '../lock-table.js';
import { LOCK_NOWAIT, NO_SUCH_SAVEPOINT, WAITING_COMMENT } from './mysql.js';
import { MICROSECONDS, NOW, upsertLock } from '../mysql-family/mysql-family.js';

/**
 * Where a lock is taken:
 *
 * - `begin`: in a new transaction.
 * - `again`: in a transaction that `begin` has begun, and that has nothing else yet.
 * - `join`: in the transaction of another locked call.
 * - `adopted`: in an application's transaction, which has locked the row already.
 *
 * The procedures also know `commit and try`, which commits first and doesn't wait. Only the check of the schema sends it,
 * because it creates no row.
 */
export type AcquireMode = 'begin' | 'again' | 'join' | 'adopted';

/**
 * A named lock that shows which session holds a lock. No call waits for it.
 *
 * @param database - that of the lock table. Inside a procedure it is the current one.
 */
export function holderLock(id: string, database = 'DATABASE()'): string {
  return `SHA2(CONCAT(${database}, ${id}), 256)`;
}

/** A named lock that a session has while it creates the row of a lock. */
export function creatorLock(id: string, database?: string): string {
  return holderLock(`${id}, ' new'`, database);
}

/** The SQL expression that a call for a lock returns. `Dialect.grantOf` reads it. */
export function grantResultOf(token: string): string {
  return `SELECT CONCAT(${token}, ' ', CONNECTION_ID(), ' ', TIMESTAMPDIFF(MICROSECOND, begun, UTC_TIMESTAMP(6)) / 1000, ' ',
        @@innodb_rollback_on_timeout + 0) AS taken`;
}

/**
 * Ends the session if its client is silent for this many seconds, until {@link RESTORE_SILENCE}. `net_write_timeout` stays,
 * because it would also end a healthy holder that reads a stream slowly.
 */
export function limitSilence(silence: number | string): string {
  return `SET @distributed_lock_idle = ${OWN_SILENCE}, SESSION wait_timeout = ${silence}`;
}

const OWN_SILENCE = 'CAST(COALESCE(@distributed_lock_idle, @@wait_timeout) AS UNSIGNED)';

export const RESTORE_SILENCE = `SET SESSION wait_timeout = ${OWN_SILENCE}, @distributed_lock_idle = NULL`;

/** MySQL doesn't tell a procedure whether a transaction is open. This savepoint lasts as long as it. */
const BEGUN = 'SAVEPOINT distributed_lock_begun';

/** READ COMMITTED: under the default level every query reads what the first one saw. */
export const BEGIN = `SET TRANSACTION ISOLATION LEVEL READ COMMITTED; START TRANSACTION; ${BEGUN}`;

/** The clause for a COMMIT or ROLLBACK that only ends the transaction, whatever the session's `completion_type` says. */
export const NO_CHAIN_NO_RELEASE = 'AND NO CHAIN NO RELEASE';

/** Sets `was_open`, and releases the named locks while no other session can have the rows. */
export const BEFORE_END = `BEGIN
        DECLARE CONTINUE HANDLER FOR ${NO_SUCH_SAVEPOINT} SET was_open = FALSE;
        RELEASE ${BEGUN};
      END;
      DO RELEASE_ALL_LOCKS()`;

/**
 * Sets `taken` to the next token. A rollback doesn't undo the rise of an AUTO_INCREMENT counter, so the table stays empty. A crash makes
 * the counter forget, and a replica never hears of it. So each new session first lifts it to the clock, in microseconds.
 *
 * Needs READ COMMITTED. Under REPEATABLE READ, the undone row would leave a lock on its gap, and all other calls would wait.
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

/** Begins a transaction without a lock, or only limits the silence of an open one. */
export function beginProcedure(table: LockTable): string {
  return `CREATE PROCEDURE IF NOT EXISTS ${partOf(table, 'begin')}(silence int, is_open boolean) SQL SECURITY INVOKER
    BEGIN
      DECLARE begun DATETIME(6) DEFAULT UTC_TIMESTAMP(6);
      ${limitSilence('silence')};
      IF NOT is_open THEN ${BEGIN}; END IF;
      ${grantResultOf('0')};
    END`;
}

/** Ends a transaction, and restores the session's own timeout. Returns whether a transaction was open. */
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

/** Returns a token, on a connection without a transaction. */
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
 * Locks the row of `lock_id` if it is free. `read` selects it into `held`, which stays NULL otherwise.
 *
 * Sessions that wait in an INSERT deadlock when the row is rolled back. So one session at a time looks for a missing row, also an
 * uncommitted one, and inserts it. It commits the row at once where it can.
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
 * Takes a lock if it is free. Returns its token (1 with `adopted`), 0 if another session has it, and below 0 the milliseconds
 * that an earlier `holdAtLeast` lasts. Its comment is the version of the schema.
 *
 * An open transaction (`join`) keeps what it locks until its end. So it first looks whether an earlier `holdAtLeast` lasts.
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
