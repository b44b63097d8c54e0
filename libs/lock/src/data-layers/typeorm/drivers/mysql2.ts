import type { EventEmitter } from 'node:events';
import type { Socket } from 'node:net';
import { newTag } from '../../../sql/oversight.js';
import type { StatementResult } from '../../../sql/script.js';
import { type Driver, type DriverConnection, KEEP_ALIVE_DELAY } from './driver.js';

export const MYSQL2: Driver = {
  name: 'mysql2',

  wrap(connection: unknown): DriverConnection {
    const client = connection as Mysql2Connection;
    const { stream } = client;
    stream.setKeepAlive(true, KEEP_ALIVE_DELAY);
    let tellResults: (() => void) | undefined;
    let hasRows = true;
    return {
      get missingMembers() {
        return hasRows ? [] : ['_rows'];
      },
      tag: newTag(),
      hasNoTransaction,
      // A connection that ends while a query waits tells that query only; its stream ends in any case.
      endEvents: [
        [client, 'error'],
        [stream, 'close'],
      ],
      async run(statements, onResult) {
        let query: ReturnType<typeof client.query>;
        const answered = new Promise<Parameters<Callback>>(
          (resolve) => (query = client.query(statements, (...answer) => resolve(answer))),
        );
        const tell = (): void => query?._rows?.forEach((rows) => onResult?.(resultOf(rows)));
        tellResults = tell;
        let isAnswered = false;
        const tellUntilAnswered = (): void => {
          if (isAnswered) return;
          tell();
          setTimeout(tellUntilAnswered, ROWS_POLL_MS).unref();
        };
        // The first result may come long before the last. Its rows follow its fields, perhaps in another packet, and have no event.
        if (onResult !== undefined) query?.once('fields', () => setImmediate(tellUntilAnswered));
        // The answer comes behind a stream that is read slowly. Its rest, which the server has sent, is read into memory.
        if (stream.isPaused()) {
          client.pause = () => undefined;
          void answered.then(() => delete client.pause);
          client.resume();
        }
        const [error, rows, fields] = await answered;
        isAnswered = true;
        if (error !== null) {
          tell();
          throw error;
        }
        hasRows = query?._rows !== undefined;
        return (hasSeveralResults(fields) ? (rows as readonly unknown[]) : [rows]).map(resultOf);
      },
      async destroy() {
        // A later statement may hang. `mysql2` has the earlier results, and would tell of them only after that.
        tellResults?.();
        // `client.destroy()` alone would leave a running query unsettled. Without it, the pool would notice the closed stream
        // too late, and reuse the connection.
        if (!stream.destroyed) {
          const closed = new Promise((resolve) => stream.once('close', resolve));
          stream.destroy();
          await closed;
        }
        client.destroy();
      },
    };
  },
};

const ROWS_POLL_MS = 20;

/** The server's status comes with the answer to a write or a procedure, which TypeORM may wrap. Its first bit: a transaction is open. */
function hasNoTransaction(answer: unknown): boolean {
  const { raw = answer } = (answer ?? {}) as { readonly raw?: unknown };
  const last: unknown = Array.isArray(raw) ? raw.at(-1) : raw;
  return isHeader(last) && ((last.serverStatus ?? 1) & 1) === 0;
}

/** Whether it is a `ResultSetHeader`, whose class a minifier may rename. A row can have the same fields, but is a plain object. */
function isHeader(result: unknown): result is { readonly serverStatus?: number } {
  if (typeof result !== 'object' || result === null) return false;
  const hasClass = Object.getPrototypeOf(Object.getPrototypeOf(result) ?? Object.prototype) !== null;
  return hasClass && ['fieldCount', 'affectedRows', 'warningStatus'].every((field) => field in result);
}

type Callback = (error: Error | null, rows?: unknown, fields?: readonly unknown[]) => void;

/** The `fields` of one result are objects. Those of several are a list per result, or undefined for one without rows. */
function hasSeveralResults(fields: readonly unknown[] | undefined): boolean {
  return fields !== undefined && (fields[0] === undefined || Array.isArray(fields[0]));
}

/** @param rows - the rows of a statement, or what it has changed */
function resultOf(rows: unknown): StatementResult {
  return { command: '', rows: Array.isArray(rows) ? (rows as StatementResult['rows']) : [] };
}

/** What is used of a connection of `mysql2`, so that its types are not needed to install the library. */
interface Mysql2Connection extends EventEmitter {
  /**
   * Returns the command, whose private `_rows` has the results so far. A closed connection returns nothing, and calls back at
   * once.
   */
  query(
    sql: string,
    callback: Callback,
  ): (EventEmitter & { readonly _rows?: readonly unknown[] }) | undefined;
  destroy(): void;
  /** Called when a stream of rows is full. */
  pause?(): void;
  resume(): void;
  readonly stream: Socket;
}
