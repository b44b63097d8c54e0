/** Prisma's driver has three methods that send a statement. This file passes all three through one function of the library. */
import { Cursor } from './cursor.js';
import type { Connection, Driver, Queryable, Request, Rows } from './private-members.js';

/** Decides whether, when and where a statement runs, and calls `run` to send it. */
export type Send = <T>(request: Request, run: (on: Queryable, request: Request) => Promise<T>) => Promise<T>;

/** The original methods of a client's driver. They send a statement through the pool, unchecked. */
export class Pool implements Driver {
  readonly query: Driver['query'];
  readonly execute: Driver['execute'];
  readonly acquireConnection: () => Promise<Connection>;
  /** True once a read has shown that the client doesn't have the option `cursor`. Prisma has no other way to tell. */
  hasNoCursor = false;
  private readonly readAll: Driver['queryAll'];

  constructor(driver: Driver) {
    this.query = driver.query.bind(driver);
    this.execute = driver.execute.bind(driver);
    this.acquireConnection = driver.acquireConnection.bind(driver);
    this.readAll = driver.queryAll?.bind(driver);
  }

  queryAll(request: Request): Promise<Rows> | undefined {
    const all = this.readAll?.(request);
    this.hasNoCursor ||= all !== undefined;
    return all;
  }
}

/**
 * Returns the three methods, with which each statement passes `send`.
 *
 * @param readsAtOnce - whether a read fetches all its rows inside `send`, which is faster. If not, only its first rows are fetched there,
 *   so that a client with the option `cursor` can stream the others.
 * @param cursors - gets the reads that are streaming
 */
export function queryableOf(
  send: Send,
  readsAtOnce: () => boolean,
  cursors?: Set<Cursor>,
): Required<Queryable> {
  return {
    execute: (request) => send(request, (on, given) => on.execute(given)),
    queryAll: (request) => (readsAtOnce() ? send(request, readAll) : undefined),
    query: (request) => ({
      [Symbol.asyncIterator]() {
        const isAtOnce = readsAtOnce();
        let rows: AsyncIterator<object> | Iterator<object> | undefined;
        const readFirst = async (on: Queryable, given: Request): Promise<IteratorResult<object>> => {
          const source = on.query(given);
          if (isAtOnce) rows = (await Array.fromAsync(source)).values();
          else rows = cursors === undefined ? source[Symbol.asyncIterator]() : new Cursor(source, cursors);
          return rows.next();
        };
        return {
          next: () => (rows === undefined ? send(request, readFirst) : Promise.resolve(rows.next())),
          return: async () => (await rows?.return?.()) ?? { done: true, value: undefined },
        };
      },
    }),
  };
}

async function readAll(on: Queryable, request: Request): Promise<Rows> {
  const all = on.queryAll?.(request);
  if (all !== undefined) return all;
  const rows = await Array.fromAsync(on.query(request));
  return { columns: Object.keys(rows[0] ?? {}), rows };
}

/** Sends a statement of the library, which no middleware sees. The driver returns every value as text. */
export async function queryOn(on: Queryable, sql: string): Promise<readonly object[]> {
  const { columns, rows } = await readAll(on, { sql });
  return rows.map((row) =>
    Array.isArray(row) ? Object.fromEntries(columns.map((name, at) => [name, row[at] as unknown])) : row,
  );
}
