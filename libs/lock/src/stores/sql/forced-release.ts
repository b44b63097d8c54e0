/**
 * Releases a lock of `sqlLock()` by force. The holder of a young lock may still pass it to the next call of its process, without asking the
 * database (`leases/lock-passing.ts`). If the row were freed at once, that call would start beside another server's call. So a forced
 * release first waits until the lock is old enough.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import type { LeaseRow, LeaseTable } from '../../sql/lease-table.js';
import { MAX_PASSING_MS } from '../leases/lock-passing.js';
import type { LeaseRows } from './lease-rows.js';
import type { SerialConnection } from './serial-connection.js';

/** The age from which a lock is no longer passed, with a margin for the rounding of clocks and timers. */
const MIN_FREE_AGE_MS = MAX_PASSING_MS + 25;

/** The age from which a row's token is trusted to be its holder's. The last call that was passed the lock has had 100 ms to record it. */
const MIN_TOKEN_AGE_MS = MAX_PASSING_MS + 100;

/** The lease table, and the connection on which its rows are read and freed. */
interface TableAccess {
  readonly table: LeaseTable;
  readonly rows: LeaseRows;
  readonly connection: SerialConnection;
}

/**
 * Frees the row `id`. With a `token`, it does so only for the holder with that fencing token, and otherwise for the call that holds the lock
 * after the wait. Resolves to the row's owner, or to undefined if nothing was released.
 */
export async function forceRow(
  { table, rows, connection }: TableAccess,
  id: string,
  token: number | undefined,
): Promise<string | undefined> {
  let row = await rows.read(id);
  // Tokens only rise, so no wait can make a lower one match.
  if (!isHeld(row) || (token ?? row.token) < row.token) return undefined;
  const wait = timeUntilAge(row, token === undefined ? MIN_FREE_AGE_MS : MIN_TOKEN_AGE_MS);
  if (wait > 0) {
    await sleep(wait);
    row = await rows.read(id);
  }
  if (!isHeld(row) || (token ?? row.token) !== row.token) return undefined;

  // A hot key may have been taken anew during the wait, and would be young after every further wait. So its owner loses it now, and the
  // key stays closed until that owner can't pass it any more.
  const delay = timeUntilAge(row, MIN_FREE_AGE_MS);
  const free = table.free(id, row.token, {
    takenAt: token === undefined && row.owner !== '' ? row.takenAt : undefined,
    delay,
  });
  // First writes a marker row, from which the holder's next renewal learns that it was released by force. In the other order, a renewal
  // between the two statements would find the lock gone without a reason.
  if (row.owner !== '') await connection.do((run) => run(table.markForced(row)));
  await connection.do((run) => run(free));
  // A timer can fire a millisecond early, and the caller must find the key free.
  if (delay > 0) await sleep(delay + 1);
  return row.owner;
}

function isHeld(row: LeaseRow | undefined): row is LeaseRow {
  return row !== undefined && row.remaining > 0;
}

/** Milliseconds until a lock has this age. That matters even for a row without an owner, which another forced release may keep closed. */
function timeUntilAge({ heldFor }: LeaseRow, age: number): number {
  return Math.max(0, age - heldFor);
}
