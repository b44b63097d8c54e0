/**
 * Patches every Drizzle client, even without `drizzleTransactions()`, so that the library sees its statements and transactions. A patch is
 * never removed. `primary-reads.ts` has two more.
 *
 * | where                | what                           | why                                                            |
 * | -------------------- | ------------------------------ | -------------------------------------------------------------- |
 * | the statement class  | `execute`, `all`               | to reject unsafe statements, such as a write after a lost lock |
 * | the session class    | `prepare…Query`, `transaction` | to know the client and the transaction of each statement       |
 * | the client's session | `transaction`                  | to keep a lock that is taken inside until the commit           |
 * | each `tx`            | `transaction`                  | to see the savepoints of postgres.js, which bypass the session |
 *
 * The last two patches apply only without `drizzleTransactions()`.
 */
import { guardClass } from '../shared/statement-guard-patch.js';
import type { ClientWatch } from '../../contracts/internal/database-client.js';
import { hasMethods } from '../../utils/private-members.js';
import { processGlobal } from '../../utils/process-global.js';
import { isFirstPatch, wrapMethod } from '../../utils/wrap-method.js';
import { ObservedTransaction } from '../../transactions/layers/observed-transaction.js';
import { levelAround } from '../../transactions/state/transaction.js';
import { ClientTransactions } from '../shared/client-transaction-tracker.js';
import { sendLazyQueriesOutside } from '../shared/lazy-queries-outside-locks.js';
import { DRIZZLE, PREPARE_METHODS, SEND_METHODS } from './client.js';
import {
  familyOf,
  isPool,
  replicasOf,
  rootOf,
  type Config,
  type Database,
  type OpenStatement,
  type Session,
  type Work,
} from './private-members.js';
import { readDrizzleFromPrimary } from './primary-reads.js';

export const DRIZZLE_WATCH: ClientWatch = {
  integration: 'clients',
  watch(value) {
    const root = 'transaction' in value ? rootOf(value) : undefined;
    if (root === undefined) return;
    readDrizzleFromPrimary(root, replicasOf(value));
    ClientTransactions.watch(root, (transactions) => {
      wrapMethod(root.session, 'transaction', (begin, args: [Work, Config?]) =>
        transactions.run(begin, args, (tx: Database) => {
          const ask = (sql: string): Promise<unknown> => DRIZZLE.query(tx as never, sql);
          const own = new ObservedTransaction({
            family: familyOf(root),
            isolation: args[1]?.isolationLevel,
            ask,
          });
          track(tx, root, own);
          return own;
        }),
      );
    });
    guardDrizzle(root);
  },
  isOpenTransaction: (tx) => hasMethods(tx, 'rollback') && typeof tx['nestedIndex'] === 'number',
};

/**
 * The keys of two hidden properties. `ORIGIN` holds the session that has prepared a statement, and `OWN` holds the transaction of a
 * session. They are properties because a `WeakMap` would slow down every query.
 */
const ORIGIN = Symbol.for('nestjs-distributed-lock:session');
const OWN = Symbol.for('nestjs-distributed-lock:transaction');

interface Statement extends OpenStatement {
  /** The statement's SQL. Some drivers for MySQL have this instead of `query`. */
  readonly queryString?: string;
  [ORIGIN]?: Session & { [OWN]?: ObservedTransaction };
}

/**
 * The pool and the Drizzle client that belong to each dialect object. The session of a transaction doesn't show the pool, but it shares the
 * dialect object with its client.
 */
const { pools, roots } = processGlobal('drizzle', () => ({
  pools: new WeakMap<object, object>(),
  roots: new WeakMap<object, Database>(),
}));

function track(tx: Database, root: Database, own: ObservedTransaction): Database {
  // The code below marks the session of the `tx` as belonging to this transaction. That is skipped for a client without a pool, because its
  // `tx` shares the session that all other queries use.
  if (tx.session === root.session || own.family === undefined) return tx;
  Reflect.set(Object(tx.session) as object, OWN, own);
  wrapMethod(tx, 'transaction', (begin, [work, ...more]: [Work]) =>
    own.nest(() => begin((inner: Database) => work(track(inner, root, own)), ...more)),
  );
  return tx;
}

/**
 * Patches a Drizzle client so that the library can reject unsafe statements, such as a write after a lost lock. Returns an object that
 * identifies the client and all its copies.
 *
 * Call this before `patchQueries`, which moves statements into a locked call's transaction. That patch then wraps this one, so a statement
 * is moved first, and checked afterwards.
 */
export function guardDrizzle(client: object): object | undefined {
  const root = rootOf(client);
  sendLazyQueriesOutside();
  // The statements of SQLite clients, which have `resultKind`, are not checked. Their queries may be synchronous, but the library rejects a
  // statement by returning a rejected promise.
  if (root === undefined || 'resultKind' in root) return undefined;
  const { session } = root;
  const ofSessions = session.constructor.prototype as object;
  const sample = session.prepareQuery({ sql: '', params: [] });
  const family = familyOf(root);
  roots.set(session.dialect, root);
  if (isFirstPatch(ofSessions, 'origins')) recordOrigins(ofSessions);
  for (const method of SEND_METHODS) {
    guardClass(sample, method, (self: Statement) => {
      const origin = self[ORIGIN];
      // To check a statement, the library may need to send a query of its own (`ask`) through the pool. `on` is the client for that query.
      // It is undefined inside a transaction, where the query could wait for ever for the connection that the transaction holds.
      const on = origin && isPool(Object(origin.client) as object) ? roots.get(origin.dialect) : undefined;
      return {
        statement: self.queryString ?? self.query.sql,
        family,
        own: origin?.[OWN],
        ask: on && ((sql) => DRIZZLE.query(on as never, sql)),
        isFromClient: (other) => 'dialect' in other && comesFrom(self, other as Session),
      };
    });
  }
  return session;
}

function recordOrigins(ofSessions: object): void {
  for (const name of PREPARE_METHODS)
    wrapMethod(ofSessions, name, (prepare, args, self: Session) =>
      Object.assign(prepare(...args) as Statement, { [ORIGIN]: self }),
    );
  wrapMethod(ofSessions, 'transaction', (begin, args, { client, dialect }: Session) => {
    if (levelAround() !== undefined && isPool(Object(client) as object)) pools.set(dialect, client);
    return begin(...args);
  });
}

/**
 * Whether a statement was prepared by the client with this session, or by one of its transactions. Both the dialect and the pool are
 * compared, because two clients may share a pool, and a copy of a session may have another pool.
 */
function comesFrom(statement: Statement, session: Session): boolean {
  const { client: pool, dialect } = session;
  const origin = statement[ORIGIN];
  if (!isPool(pool)) return false;
  if (isPreparedBy(statement, session)) return true;
  return origin?.dialect === dialect && !isPool(origin.client) && pools.get(dialect) === pool;
}

/** Whether a statement was prepared by the client with this session, outside any transaction. */
export function isPreparedBy(statement: Statement, { client: pool, dialect, logger }: Session): boolean {
  const origin = statement[ORIGIN];
  // `origin`, the session that prepared the statement, is unknown if the statement is older than the library's patch. The client is then
  // recognized by its logger and its pool. In Drizzle 1.0, only the logger can be compared, because a statement hides its pool.
  if (origin === undefined)
    return statement.logger === logger && ((statement as Partial<Statement>).client ?? pool) === pool;
  return origin.dialect === dialect && origin.client === pool;
}
