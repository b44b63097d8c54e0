/**
 * Keeps the process and the pool alive if the connection ends under a transaction that the library begins. `mysql2` needs no help.
 *
 * | driver      | what Drizzle alone does                             | what the library does                          |
 * | ----------- | --------------------------------------------------- | ---------------------------------------------- |
 * | `pg`        | crashes on the `error` event of a checked-out client | listens for that event                         |
 * | `pg`        | crashes on that event while the pool hands a client over | listens from the pool's event `acquire` on |
 * | `pg`        | keeps the client if its BEGIN fails                 | releases the client                            |
 * | postgres.js | crashes on its ROLLBACK to the closed connection    | never ends the callback, so no ROLLBACK is sent |
 *
 * If the database ends a connection of postgres.js 3 during a query, that driver also fails the next query on that connection. A locked
 * call then fails with `LockUnavailableError` before its method runs.
 */
import { missingPoolError, type Config, type Session, type Work } from './private-members.js';

export type Begin = <T>(work: Work<T>, config?: Config) => Promise<T>;

interface PgClient {
  on?(event: 'error', listener: () => void): unknown;
  off?(event: 'error', listener: () => void): unknown;
  release(isBroken: boolean): unknown;
}

interface PgPool {
  on?(event: 'acquire', listener: (client: PgClient) => void): unknown;
  off?(event: 'acquire', listener: (client: PgClient) => void): unknown;
  connect(...args: unknown[]): Promise<PgClient>;
}

/**
 * Returns a function that begins a transaction, and survives the end of its connection. Call this before the session's `transaction` is
 * patched, because it keeps the original method.
 */
export function guardedBeginOf(session: Session): Begin {
  const { client, transaction } = session;
  const beginOn = (on: Session): Begin => transaction.bind(on) as Begin;
  if ('totalCount' in client) return (work, config) => beginOnPg(session, beginOn, work, config);
  if ('reserve' in client) return (work, config) => beginOnPostgresJs(beginOn(session), work, config);
  return beginOn(session);
}

/**
 * Begins a transaction on a pool of `pg`, and listens for the errors of its connection. To learn which connection Drizzle takes, this gives
 * Drizzle a proxy of the pool. It doesn't wrap the connection's `release`, because that would break proxies of the connection.
 */
async function beginOnPg<T>(
  session: Session,
  beginOn: (session: Session) => Begin,
  work: Work<T>,
  config?: Config,
): Promise<T> {
  const pool = session.client as PgPool;
  const seen: { client?: PgClient; hasBegun?: true } = {};
  const listenTo = (client: PgClient): PgClient => {
    seen.client = client;
    client.on?.('error', ignore);
    return client;
  };
  // A `connect()` with a callback comes from `pool.query()`, and is passed on unchanged.
  const connect: PgPool['connect'] = (...args) =>
    args.length > 0 ? pool.connect(...args) : connectGuarded(pool).then(listenTo);
  const get = (_pool: PgPool, name: string | symbol): unknown =>
    name === 'connect' ? connect : Reflect.get(pool, name);
  const view = Object.create(session, { client: { value: new Proxy(pool, { get }) } }) as Session;
  try {
    return await beginOn(view)((tx) => {
      seen.hasBegun = true;
      // Rejects if the transaction has no connection of its own. Drizzle recognizes a pool by its class, and treats a pool of an unknown
      // class as a single connection.
      if (tx.session === view) return Promise.reject(missingPoolError());
      // Normally, the proxy of the pool above has seen the transaction's connection, and listens for its errors. A tracing library can
      // bypass that proxy by binding `transaction` to the original session. The connection is then taken from the `tx`.
      if (seen.client === undefined) listenTo(tx.session.client as PgClient);
      return work(tx);
    }, config);
  } finally {
    // If the BEGIN has failed, Drizzle may never release the connection, so it is released here, as broken. An error of `release` is
    // ignored: Drizzle 1.0.0-rc.6 has released the connection already, and an application's wrapper of `release` may reject.
    if (seen.hasBegun === undefined) Promise.try(() => seen.client?.release(true)).catch(ignore);
    seen.client?.off?.('error', ignore);
  }
}

/** A listener that keeps a connection's `error` event from crashing the process. The next query on the connection reports the error. */
function ignore(): void {
  return undefined;
}

/**
 * For each pool, the number of the library's transactions that wait for a connection. The library listens for the pool's `acquire` event
 * only while that number is above 0.
 */
const waiting = new WeakMap<PgPool, number>();

async function connectGuarded(pool: PgPool): Promise<PgClient> {
  const count = (change: number): number => {
    const now = (waiting.get(pool) ?? 0) + change;
    waiting.set(pool, now);
    return now;
  };
  if (count(1) === 1) pool.on?.('acquire', guardHandOver);
  try {
    return await pool.connect();
  } finally {
    if (count(-1) === 0) pool.off?.('acquire', guardHandOver);
  }
}

/**
 * Ignores a connection's `error` event for a moment after the pool has handed it out. `pg` may hand a connection out while it is still
 * reading the server's messages, and the next message may end the connection before `connect()` has resolved.
 */
function guardHandOver(client: PgClient): void {
  client.on?.('error', ignore);
  // Removes the listener in the next microtask. By then, `pg` has processed the server's messages that had already arrived, and the code
  // that requested the connection is responsible for its errors.
  void Promise.resolve().then(() => client.off?.('error', ignore));
}

/**
 * Begins a transaction on postgres.js, and keeps that driver from crashing if the connection closes meanwhile.
 *
 * When the transaction's callback ends, the driver sends a ROLLBACK, and crashes if the connection is closed by then. So after the
 * connection has closed, this never lets the callback end. The caller still gets an error, because the driver rejects as soon as the
 * connection closes.
 *
 * Only the library's read-only transactions rely on this function. Its other transactions get the same protection from the class `Ending`.
 */
function beginOnPostgresJs<T>(begin: Begin, work: Work<T>, config?: Config): Promise<T> {
  let isClosed = false;
  const hangIfClosed = (): Promise<void> | undefined => (isClosed ? new Promise(() => undefined) : undefined);
  const running = begin((tx) => work(tx).finally(hangIfClosed), config);
  running.catch(() => (isClosed = true));
  return running;
}
