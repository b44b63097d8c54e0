/**
 * Counts the statements of a `mysql2` connection that may have taken a transaction's snapshot. Under REPEATABLE READ, a lock that is taken
 * after the snapshot must know that the transaction would read old rows.
 */
import { randomUUID } from 'node:crypto';
import { hasUnquoted, MAY_SELECT, readsNothing } from '../../../sql/sql-text-analysis.js';
import { listenToStatements } from './mysql2-statement-listener.js';

export interface ReadCount {
  /**
   * How many statements on the connection may have read a table. Writes are included, because their triggers may read. So are function
   * calls.
   */
  possible: number;
  /** How many statements on the connection have contained a SELECT, or called a stored procedure. */
  selects: number;
}

/**
 * The name of the property in which a `mysql2` connection stores its counter of reads. A `WeakMap` wouldn't work, because the connection
 * may arrive wrapped in a new proxy each time. The name is a string, because such a proxy may not expect a symbol.
 */
const COUNT: `reads${string}` = `reads${randomUUID()}`;

interface Client {
  [count: typeof COUNT]: { latest: ReadCount } | undefined;
}

/**
 * Starts a new count of the statements on a connection that may read a table. The first such statement takes a REPEATABLE READ
 * transaction's snapshot. Returns undefined if this version of the driver doesn't let the library see its statements.
 */
export function countReads(connection: object = {}): ReadCount | undefined {
  const client = connection as Client;
  const reads = { possible: 0, selects: 0 };
  const count = client[COUNT] ?? { latest: reads };
  if (client[COUNT] === undefined) {
    if (listenToStatements(client, (sql) => countStatement(count.latest, sql)) === undefined)
      return undefined;
    client[COUNT] = count;
  }
  return (count.latest = reads);
}

function countStatement(reads: ReadCount, sql: string): void {
  if (readsNothing(sql)) return;
  reads.possible += 1;
  // The driver has put the parameters into the SQL, which may have megabytes. So only the text outside quotes is searched.
  if (hasUnquoted(sql, MAY_SELECT, 'mysql')) reads.selects += 1;
}

/**
 * Excludes one of the library's own statements from the count of reads on this connection. That count tells whether the application's
 * REPEATABLE READ transaction has already taken its snapshot, and so may see outdated rows after a lock.
 *
 * Call this before the statement, and call the returned function after it. Reads that other code sends in between are still counted.
 */
export function discountOneRead(client: object): () => void {
  const reads = (client as Client)[COUNT]?.latest ?? { possible: 0, selects: 0 };
  const { possible, selects } = reads;
  return () => {
    reads.possible = Math.max(possible, reads.possible - 1);
    reads.selects = Math.max(selects, reads.selects - 1);
  };
}
