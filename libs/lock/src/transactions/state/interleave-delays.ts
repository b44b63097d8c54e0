/**
 * While a savepoint is open, queries from code outside it wait, because its rollback would undo them too. But the savepoint may be awaiting
 * such a query. So once the savepoint has been idle for one of these delays, the query runs inside it: see `ConnectionQueue`.
 *
 * The delays range from 5 ms for a read of an unchanged table, to 10 seconds for another nested transaction.
 *
 * `QUERY_INTERLEAVE_DELAY_MS` applies to a write, a call of a stored function, and a read of a table that the savepoint has changed. With
 * Prisma, all tables count as changed after any write. `MANUAL_INTERLEAVE_DELAY_MS` applies instead if the savepoint has no callback, as
 * with `runner.startTransaction()` or Knex's `await tx.transaction()`.
 */

/**
 * The time between two checks of the requests that wait for the savepoint of other code to end. A read of a table that the savepoint hasn't
 * changed runs at the first check.
 */
export const POLL_INTERVAL_MS = 5;

/**
 * How long a savepoint without a callback, as from `startTransaction()`, must be idle before a query that was not sent through it runs
 * inside it. The delay is short, because such queries usually belong to the code that has begun the savepoint.
 */
export const MANUAL_INTERLEAVE_DELAY_MS = 20;

export const QUERY_INTERLEAVE_DELAY_MS = 1_000;

export const SAVEPOINT_INTERLEAVE_DELAY_MS = 10_000;
