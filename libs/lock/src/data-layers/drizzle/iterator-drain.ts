/** Works around two ways in which Drizzle's `iterator()` hangs a transaction on `mysql2`. */

/** A connection of `mysql2`. Other drivers may have no events. */
export interface Connection {
  on?(event: 'error', listener: (error: Error) => void): unknown;
  off?(event: 'error', listener: (error: Error) => void): unknown;
}

/**
 * The rows of Drizzle's `iterator()` inside a transaction. Drizzle 0.45 would hang that transaction in two cases:
 *
 * - The application leaves its loop early, and the connection stays paused. So the remaining rows are read and dropped.
 * - The connection ends, and `mysql2` doesn't tell the stream. So the reader gets the error of the connection.
 */
export async function* iterateAndDrain(
  source: AsyncIterable<unknown>,
  connection: Connection,
): AsyncIterable<unknown> {
  const rows = source[Symbol.asyncIterator]();
  let failure: Error | undefined;
  let rejectRow: ((error: Error) => void) | undefined;
  const fail = (error: Error): void => {
    failure = error;
    rejectRow?.(error);
  };
  const next = (): Promise<IteratorResult<unknown>> =>
    new Promise((resolve, reject) => {
      rejectRow = reject;
      if (failure === undefined) rows.next().then(resolve, reject);
      else reject(failure);
    });
  connection.on?.('error', fail);
  try {
    for (let row = await next(); row.done !== true; row = await next()) yield row.value;
  } finally {
    while ((await next().catch(() => ({ done: true }))).done !== true);
    connection.off?.('error', fail);
  }
}
