/**
 * Counts the statements of a `mysql2` connection that may have taken a transaction's snapshot. Under REPEATABLE READ, a lock that is taken
 * after the snapshot must know that the transaction would read old rows.
 */
import { randomUUID } from 'node:crypto';
import { hasUnquoted, MAY_SELECT, readsNothing } from '../../../sql/sql-text-analysis.js';
import { listenToStatements } from './mysql2-statement-listener.js';

export interface ReadCount {
  /** All statements that may have read a table. That includes writes, whose triggers may read, and calls of functions. */
  possible: number;
  /** How many of those statements select, or call a procedure. */
  selects: number;
}

/**
 * The name of the property in which a connection keeps its latest count. Unlike the entry in a `WeakMap`, a property is also found through
 * each new proxy of the connection. The name is no symbol, because a proxy may expect strings.
 */
const COUNT: `reads${string}` = `reads${randomUUID()}`;

interface Client {
  [count: typeof COUNT]: { latest: ReadCount } | undefined;
}

/**
 * Starts to count, from zero, the statements of a connection that may take a snapshot. Returns undefined if this version of the driver
 * doesn't let the library see its statements.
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
 * Takes one of the library's own statements out of a connection's count of reads. That count shows whether a REPEATABLE READ transaction
 * may have taken its snapshot.
 *
 * Call this before the statement, and call the returned function after it. Statements that other code sends in between still count.
 */
export function discountOneRead(client: object): () => void {
  const reads = (client as Client)[COUNT]?.latest ?? { possible: 0, selects: 0 };
  const { possible, selects } = reads;
  return () => {
    reads.possible = Math.max(possible, reads.possible - 1);
    reads.selects = Math.max(selects, reads.selects - 1);
  };
}
