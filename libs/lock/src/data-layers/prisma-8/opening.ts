/**
 * Lets the library choose the connection of a `db.transaction()`. Prisma doesn't tell its driver who needs a connection, so the async
 * context carries the choice there.
 *
 * The application may have replaced `db.transaction()` by a wrapper that begins several transactions, as a retry or an audit log does.
 */
import { AsyncLocalStorage } from 'node:async_hooks';
import type { Activity, Connection, RuntimeTransaction, Tx } from './private-members.js';

/** Begins a transaction of Prisma around a callback. */
export type Begin = <T>(callback: (tx: Tx) => PromiseLike<T>) => Promise<T>;

/** One call of `db.transaction()` that has one connection at a time, or one connection of a {@link BranchingOpening}. */
export interface Opening {
  connect(): Promise<Connection>;
  /** The activity around the transaction, if that is a savepoint: see `middleware.ts`. */
  readonly parent?: Activity | undefined;
  /** The latest transaction that Prisma's runtime has begun on the connection, if the client has a data layer. */
  ofRuntime?: RuntimeTransaction;
  /** While the call has a connection, another `db.transaction()` is a call of its own, such as that of a middleware. */
  hasConnection?: boolean;
  isOver?: boolean;
}

/** One call of `db.transaction()` that may have several connections at once. */
export interface BranchingOpening {
  /** Returns the opening for one more connection. */
  branch(): Opening;
  readonly hasConnection: boolean;
  isOver?: boolean;
}

type Call = Opening | BranchingOpening;

/** The calls of `db.transaction()` on one client. */
export class Openings {
  private readonly context = new AsyncLocalStorage<Call | undefined>();

  /** The call around the running code, if it is about to request a connection. */
  get current(): Call | undefined {
    const opening = this.context.getStore();
    return opening?.hasConnection || opening?.isOver ? undefined : opening;
  }

  run<T>(opening: Call, begin: Begin, callback: (tx: Tx) => PromiseLike<T>): Promise<T> {
    return this.provide(opening, () => begin((tx) => this.context.run(undefined, callback, tx)));
  }

  /** Runs work, which gets its connections from `opening`. */
  async provide<T>(opening: Call, work: () => Promise<T>): Promise<T> {
    try {
      return await this.context.run(opening, work);
    } finally {
      opening.isOver = true;
    }
  }

  /** Runs the runtime's request for a connection, and tells it which opening will provide that. */
  request<T>(send: (opening: Opening | undefined) => Promise<T>): Promise<T> {
    const opening = this.context.getStore();
    if (opening === undefined || opening.isOver) return send(undefined);
    if ('connect' in opening) return send(opening.hasConnection ? undefined : opening);
    const branch = opening.branch();
    // A socket that the pool opens now keeps this async context, and passes it on to the callbacks and events of pg.
    return this.context.run(branch, send, branch).finally(() => (branch.isOver = true));
  }

  /** Resolves to the connection for the {@link current} call. Returns undefined if no call expects one. */
  connect(): Promise<Connection> | undefined {
    const opening = this.current;
    if (opening === undefined || !('connect' in opening)) return undefined;
    const free = (): void => void (opening.hasConnection = false);
    opening.hasConnection = true;
    return opening.connect().then(
      (connection) => ({
        ...connection,
        release: () => connection.release().finally(free),
        destroy: (reason) => connection.destroy(reason).finally(free),
      }),
      (error: unknown) => (free(), Promise.reject(error)),
    );
  }
}
