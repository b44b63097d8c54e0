/**
 * Counts the statements of a `mysql2` connection that may have taken a transaction's snapshot. It counts in the driver, because the
 * application can use the connection past TypeORM, and `mysql2` has no hook for that.
 */
import { MAY_SELECT, readsNothing, withoutQuoted } from '../../../sql/statements.js';

export interface Reads {
  /** Includes writes, whose triggers may read, and calls of functions. */
  possible: number;
  /** Those of them that select, or call a procedure. */
  selects: number;
}

/** A query, or a run of a prepared statement. Other commands, such as a ping, have no text, and read nothing. */
interface Command {
  readonly sql?: string;
  readonly statement?: { readonly query?: string };
}

/** The latest count of each connection. */
const counts = new WeakMap<object, Reads>();

/** Begins a new count. Undefined if the driver lacks the private member that each command passes. */
export function countReads(client: { addCommand?(command: Command): unknown } = {}): Reads | undefined {
  const add = client.addCommand?.bind(client);
  if (add === undefined) return undefined;
  if (!counts.has(client)) {
    client.addCommand = (command) => {
      note(counts.get(client) as Reads, command.sql ?? command.statement?.query);
      return add(command);
    };
  }
  const reads = { possible: 0, selects: 0 };
  counts.set(client, reads);
  return reads;
}

function note(reads: Reads, sql: string | undefined): void {
  if (sql === undefined || readsNothing(sql)) return;
  reads.possible += 1;
  // The driver has put the parameters into the text.
  if (MAY_SELECT.test(sql) && MAY_SELECT.test(withoutQuoted(sql, 'mysql'))) reads.selects += 1;
}

/** Call it before a statement of a lock, and the returned function after it. What hooks or other code send meanwhile still counts. */
export function excuseOneRead(client: object): () => void {
  const reads = counts.get(client) ?? { possible: 0, selects: 0 };
  const { possible, selects } = reads;
  return () => {
    reads.possible = Math.max(possible, reads.possible - 1);
    reads.selects = Math.max(selects, reads.selects - 1);
  };
}
