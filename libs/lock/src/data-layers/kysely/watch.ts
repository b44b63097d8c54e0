/**
 * What the library wraps in Kysely, whose plugins can't tell a transaction. A patch is never removed.
 *
 * | where                                    | what                                            | why                                  |
 * | ---------------------------------------- | ----------------------------------------------- | ------------------------------------ |
 * | the class of its executors               | `executeQuery`                                  | each statement passes the guards     |
 * | the classes of its transactions' builders | `execute`, and the two methods that copy them  | a lock inside lasts until the commit |
 * | each `tx`, and its executor              | the methods that send a statement, or copy them | a statement shows its transaction    |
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

/** An executor's transaction travels with the query, because that of a manual one passes it on to another executor. */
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

/** Makes the statements of a Kysely instance pass the guards. Returns an object that identifies the instance and all its copies. */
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

/** By class, because each copy of a client makes its builders itself. */
function watchTransactions(client: Kysely): void {
  // A spy on the client must not see these calls.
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
    // A manual one keeps no lock. MikroORM's own client has the same classes, and tracks its transactions itself.
    const manual = methods.startTransaction?.call(client);
    wrapMethod(Object.getPrototypeOf(manual ?? {}) as object, 'execute', async (begin, args) => {
      const tx = (await begin(...args)) as Kysely;
      if (watchedAdapters.has(tx.getExecutor().adapter)) manualTransactionsByHandle.set(tx, trackKysely(tx));
      return tx;
    });
  });
  watchedAdapters.add(client.getExecutor().adapter);
}

/** One per watched client, and shared by its copies. */
const watchedAdapters = processGlobal('kysely', () => new WeakSet<object>());
