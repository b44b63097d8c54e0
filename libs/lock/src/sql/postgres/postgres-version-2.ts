import type { LockTable } from '../lock-table.js';
import { literal, NOW } from './postgres.js';
import { answerOf, ELAPSED, LIFTING, NO_WAIT, readHold, silenceLimits } from './postgres-routines.js';

/** Waits for a lock, locks an entity's row by `row_query`, and gives a token. Released: a test compares it letter by letter. */
export function takeFunction({ path, sequence, take }: LockTable): string {
  const tokens = literal(sequence);
  const lookForHold = readHold(path);
  const setSilence = silenceLimits('silence::text').map((limit) => `ignored := ${limit};`);
  return `CREATE OR REPLACE FUNCTION ${take}(lock_key bigint, lock_id text, lock_name text, wait int,
      silence int, hold bigint, new_caller bigint, row_query text) RETURNS text LANGUAGE plpgsql AS $$
    DECLARE
      own_timeout text := current_setting('lock_timeout');
      ignored text;
      taken bigint := 1;
      rest bigint;
    BEGIN
      IF silence = 0 THEN
        ${lookForHold};
        IF rest > 0 THEN
          RETURN ${answerOf('-rest')};
        END IF;
      END IF;
      IF wait = ${NO_WAIT} THEN
        IF NOT pg_try_advisory_xact_lock(lock_key) THEN
          RETURN NULL;
        END IF;
      ELSE
        ignored := set_config('lock_timeout', wait::text, true);
        PERFORM pg_advisory_xact_lock(lock_key);
      END IF;
      IF row_query <> '' THEN
        IF wait > 0 THEN -- the time-out counts for each lock anew
          ignored := set_config('lock_timeout', greatest(1, wait - ${ELAPSED})::int::text, true);
        END IF;
        EXECUTE row_query;
        GET DIAGNOSTICS taken = ROW_COUNT;
      END IF;
      IF wait >= 0 THEN
        ignored := set_config('lock_timeout', own_timeout, true);
      END IF;
      IF silence > 0 THEN
        ${setSilence.join('\n        ')}
      END IF;
      IF taken > 0 THEN
        ${lookForHold};
        IF rest > 0 THEN
          taken := -rest;
        ELSE
          IF current_setting('distributed_lock.lifted', true) IS DISTINCT FROM 'yes' THEN
            BEGIN -- Ends with an exception in any case, because that frees the lock at once. It doesn't undo setval.
              PERFORM pg_advisory_xact_lock(${LIFTING}, 0);
              PERFORM setval(${tokens}, greatest(last_value + 1000, (extract(epoch FROM clock_timestamp()) * 1000000)::bigint))
                FROM ${sequence};
              RAISE raise_exception;
            EXCEPTION WHEN raise_exception THEN
            END;
            PERFORM set_config('distributed_lock.lifted', 'yes', false);
          END IF;
          taken := nextval(${tokens});
        END IF;
      END IF;
      IF hold > 0 AND taken > 0 THEN
        INSERT INTO ${path} AS l (id, name, token, fenced_by, taken_at, held_until, caller)
          VALUES (lock_id, lock_name, taken, 'sequence', ${NOW}, ${NOW} + hold, new_caller)
          ON CONFLICT (id) DO UPDATE SET taken_at = excluded.taken_at, held_until = excluded.held_until,
            caller = excluded.caller;
      END IF;
      RETURN ${answerOf('taken')};
    END $$`;
}
