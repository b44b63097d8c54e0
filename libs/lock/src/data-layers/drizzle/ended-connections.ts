/**
 * Keeps the process and the pool alive if the connection ends under a transaction that the library begins. `mysql2` needs no help.
 *
 * | driver      | what Drizzle alone does                             | what the library does                          |
 * | ----------- | --------------------------------------------------- | ---------------------------------------------- |
 * | `pg`        | crashes on the `error` event of a checked-out client | listens for that event                         |
 * | `pg`        | keeps the client if its BEGIN fails                 | releases the client                            |
 * | postgres.js | crashes on its ROLLBACK to the closed connection    | never ends the callback, so no ROLLBACK is sent |
 */
import { poolMissing, type Config, type Session, type Work } from './private-members.js';

export type Begin = <T>(work: Work<T>, config?: Config) => Promise<T>;

interface PgClient {
  on?(event: 'error', listener: () => void): unknown;
  off?(event: 'error', listener: () => void): unknown;
  release(isBroken: boolean): unknown;
}

interface PgPool {
  connect(...args: unknown[]): Promise<PgClient>;
}

/** Call it before the session's `transaction` is patched. */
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
  // The next query reports the error.
  const ignore = (): void => undefined;
  const listenTo = (client: PgClient): PgClient => {
    seen.client = client;
    client.on?.('error', ignore);
    return client;
  };
  // `pool.query()` connects with a callback.
  const connect: PgPool['connect'] = (...args) =>
    args.length > 0 ? pool.connect(...args) : pool.connect().then(listenTo);
  const get = (_pool: PgPool, name: string | symbol): unknown =>
    name === 'connect' ? connect : Reflect.get(pool, name);
  const view = Object.create(session, { client: { value: new Proxy(pool, { get }) } }) as Session;
  try {
    return await beginOn(view)((tx) => {
      seen.hasBegun = true;
      // Drizzle knows a pool by its class. If it has missed this one, all transactions share the session.
      if (tx.session === view) return Promise.reject(poolMissing());
      // A tracer may have bound `transaction` to the session, so that the view is unused.
      if (seen.client === undefined) listenTo(tx.session.client as PgClient);
      return work(tx);
    }, config);
  } finally {
    // Drizzle 1.0.0-rc.6 has released the client itself, so this throws. An application's wrapper of `release` may reject instead.
    if (seen.hasBegun === undefined) new Promise((done) => done(seen.client?.release(true))).catch(ignore);
    seen.client?.off?.('error', ignore);
  }
}

/** postgres.js rejects as soon as the connection closes, while the callback still runs. */
function beginOnPostgresJs<T>(begin: Begin, work: Work<T>, config?: Config): Promise<T> {
  let isClosed = false;
  const hangIfClosed = (): Promise<void> | undefined => (isClosed ? new Promise(() => undefined) : undefined);
  const running = begin((tx) => work(tx).finally(hangIfClosed), config);
  running.catch(() => (isClosed = true));
  return running;
}
