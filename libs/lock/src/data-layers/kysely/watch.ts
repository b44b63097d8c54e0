/**
 * Patches Kysely so that the library sees its statements and transactions. A plugin wouldn't do, because plugins can't see which
 * transaction a query is in. A patch is never removed.
 *
 * | where                       | what                               | why                                                            |
 * | --------------------------- | ---------------------------------- | -------------------------------------------------------------- |
 * | the executor class          | `executeQuery`                     | to reject unsafe statements, such as a write after a lost lock |
 * | transaction builder classes | `execute`, and two copying methods | to keep a lock that is taken inside until the commit           |
 * | each `tx` and its executor  | the methods that send or copy      | to know the transaction of each statement                      |
 */
import { guardClass } from '../shared/statement-guard-patch.js';
import type { ClientWatch } from '../../contracts/internal/database-client.js';
import { hasMethods } from '../../utils/private-members.js';
import { ownerOf } from '../../utils/provider-proxies.js';
import { processGlobal } from '../../utils/process-global.js';
import { wrapMethod } from '../../utils/wrap-method.js';
import { manualTransactionsByHandle } from '../../transactions/layers/observed-orm.js';
import { sendObserved, ObservedTransaction } from '../../transactions/layers/observed-transaction.js';
import { ClientTransactions } from '../shared/client-transaction-tracker.js';
import {
  familyOf,
  KYSELY,
  rawQueryOf,
  interceptKysely,
  type Executor,
  type Kysely,
  type QueryInterceptor,
} from './client.js';

/**
 * The key of a hidden property that the library puts on each Kysely query, to record the query's transaction. The property can't be on
 * Kysely's executor, because after `startTransaction()` one executor passes its queries on to another.
 */
const OWN = Symbol.for('nestjs-distributed-lock:transaction');

interface Query {
  readonly sql: string;
  readonly [OWN]?: ObservedTransaction;
}

export const KYSELY_WATCH: ClientWatch = {
  integration: 'clients',
  watch(value) {
    if (!hasMethods(value, 'transaction', 'selectFrom', 'getExecutor') || (value as Kysely).isTransaction)
      return;
    guardKysely(value);
    watchTransactions(value as Kysely);
  },
  isOpenTransaction: (tx) =>
    hasMethods(tx, 'selectFrom', 'getExecutor') &&
    tx['isTransaction'] === true &&
    !tx['isCommitted'] &&
    !tx['isRolledBack'],
};

/**
 * Patches a Kysely instance so that the library can reject unsafe statements, such as a write after a lost lock. Returns an object that
 * identifies the instance and all its copies.
 */
export function guardKysely(client: object): object {
  const executor = (client as Kysely).getExecutor();
  guardClass(executor, 'executeQuery', (self: Executor, [query]: [Query], send) => ({
    statement: query.sql,
    family: familyOf(self),
    own: query[OWN],
    ask: async (sql) => await send.call(self.withoutPlugins(), rawQueryOf(sql)),
    isFromClient: (adapter) => adapter === self.adapter,
  }));
  return executor.adapter;
}

export function trackKysely(tx: object, isolation?: unknown, showsReads = false): ObservedTransaction {
  const family = familyOf((tx as Kysely).getExecutor());
  const ask = (sql: string): Promise<unknown> => KYSELY.query(tx as never, sql);
  const own = new ObservedTransaction({ family, isolation, ask, showsReads });
  const tap: QueryInterceptor = {
    purpose: 'watch',
    query: (send, query) => send({ ...query, [OWN]: own }),
    admit: (sql) => (own.noteRead(sql), sql),
    command: (statement, send) =>
      sendObserved({ statement, family, own }, send).then((next) => next && interceptKysely(next, tap)),
  };
  interceptKysely(tx as Kysely, tap);
  return own;
}

/**
 * Tracks the transactions that the application begins. It patches the classes of the transaction builders, because each copy of a client
 * creates builders of its own.
 */
function watchTransactions(client: Kysely): void {
  // The sample builders below are created with the methods of the class, so that a test's spy on the client doesn't record those calls.
  const methods = ownerOf(Reflect.getPrototypeOf(client), 'transaction') as Kysely;
  ClientTransactions.watch(methods, (transactions) => {
    const ofBuilders = Object.getPrototypeOf(methods.transaction.call(client)) as object;
    const levels = new WeakMap<object, unknown>();
    for (const name of ['setIsolationLevel', 'setAccessMode']) {
      wrapMethod(ofBuilders, name, (native, args, self) => {
        const builder = native(...args) as object;
        levels.set(builder, name === 'setIsolationLevel' ? args[0] : levels.get(self));
        return builder;
      });
    }
    wrapMethod(ofBuilders, 'execute', (begin, args, self) =>
      transactions.run(begin, args, (tx: object) => trackKysely(tx, levels.get(self))),
    );
    // Also tracks transactions from `startTransaction()`, which have no callback. A lock taken during such a transaction is not kept until
    // its commit.
    //
    // The patch is on a class, so it also runs for the Kysely client inside MikroORM. The check of `watchedAdapters` skips that client,
    // because the library's patches for MikroORM track its transactions.
    const manual = methods.startTransaction?.call(client);
    wrapMethod(Object.getPrototypeOf(manual ?? {}) as object, 'execute', async (begin, args) => {
      const tx = (await begin(...args)) as Kysely;
      if (watchedAdapters.has(tx.getExecutor().adapter)) manualTransactionsByHandle.set(tx, trackKysely(tx));
      return tx;
    });
  });
  watchedAdapters.add(client.getExecutor().adapter);
}

/** The dialect adapter of each Kysely client that the library watches. A client's copies share its adapter. */
const watchedAdapters = processGlobal('kysely', () => new WeakSet<object>());
