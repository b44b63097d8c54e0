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

/** Drizzle gets a view of the pool that shows which client it takes. A wrapper of `release` would break proxies of that client. */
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
  // `pool.query()` connects with a callback.
  const connect: PgPool['connect'] = (...args) =>
    args.length > 0 ? pool.connect(...args) : connectGuarded(pool).then(listenTo);
  const get = (_pool: PgPool, name: string | symbol): unknown =>
    name === 'connect' ? connect : Reflect.get(pool, name);
  const view = Object.create(session, { client: { value: new Proxy(pool, { get }) } }) as Session;
  try {
    return await beginOn(view)((tx) => {
      seen.hasBegun = true;
      // Drizzle knows a pool by its class. If it has missed this one, all transactions share the session.
      if (tx.session === view) return Promise.reject(missingPoolError());
      // A tracer may have bound `transaction` to the session, so that the view is unused.
      if (seen.client === undefined) listenTo(tx.session.client as PgClient);
      return work(tx);
    }, config);
  } finally {
    // Drizzle 1.0.0-rc.6 has released the client itself, so this throws. An application's wrapper of `release` may reject instead.
    if (seen.hasBegun === undefined) Promise.try(() => seen.client?.release(true)).catch(ignore);
    seen.client?.off?.('error', ignore);
  }
}

/** The next query reports the error. */
function ignore(): void {
  return undefined;
}

/** Per pool: the number of the library's transactions that wait for a client. While there are none, the pool has no listener. */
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

/** `pg` hands a client over while it reads that client's messages. The next one may end it, before `connect()` has resolved. */
function guardHandOver(client: PgClient): void {
  client.on?.('error', ignore);
  // By then those messages are read. Later errors belong to the client's user.
  void Promise.resolve().then(() => client.off?.('error', ignore));
}

/** postgres.js rejects as soon as the connection closes, while the callback still runs. A late read has no `Ending` to see to that. */
function beginOnPostgresJs<T>(begin: Begin, work: Work<T>, config?: Config): Promise<T> {
  let isClosed = false;
  const hangIfClosed = (): Promise<void> | undefined => (isClosed ? new Promise(() => undefined) : undefined);
  const running = begin((tx) => work(tx).finally(hangIfClosed), config);
  running.catch(() => (isClosed = true));
  return running;
}
