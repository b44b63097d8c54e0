/**
 * The idle times, in milliseconds, after which a request enters the savepoint of other code: see `ConnectionQueue`.
 *
 * A write, a call of a stored function, and a read of a table that the savepoint has changed get the patience of a query. With Prisma,
 * all tables count as changed after any write. `runner.startTransaction()` and Knex's `await tx.transaction()` begin savepoints by hand.
 * In those, such queries get the manual patience.
 *
 * The patience ranges from 5 ms for a read of an unchanged table, to 10 seconds for another nested transaction.
 */

/** Between two checks of the waiting requests. A read of other tables enters at the first. */
export const POLL_INTERVAL_MS = 5;

/** Short, because the code around a savepoint that was begun by hand usually belongs to it. */
export const MANUAL_INTERLEAVE_DELAY_MS = 20;

export const QUERY_INTERLEAVE_DELAY_MS = 1_000;

export const SAVEPOINT_INTERLEAVE_DELAY_MS = 10_000;
