/**
 * Patches Knex so that the library sees its statements and transactions, because Knex has no hook around either. A patch is never removed.
 *
 * | where                     | what                            | why                                                            |
 * | ------------------------- | ------------------------------- | -------------------------------------------------------------- |
 * | the dialect client class  | `query`                         | to reject unsafe statements, such as a write after a lost lock |
 * | the instance's `context`  | `transaction`, `withUserParams` | to keep a lock that is taken inside until the commit           |
 * | a `tx` without a callback | `commit`                        | to report a rejected COMMIT, which Knex would hide             |
 */
import { guardClass } from '../shared/statement-guard-patch.js';
import type { ClientWatch } from '../../contracts/internal/database-client.js';
import { isFirstPatch, wrapMethod } from '../../utils/wrap-method.js';
import { processGlobal } from '../../utils/process-global.js';
import { manualTransactionsByHandle } from '../../transactions/layers/observed-orm.js';
import { ObservedTransaction } from '../../transactions/layers/observed-transaction.js';
import { ClientTransactions } from '../shared/client-transaction-tracker.js';
import { familyOf, KNEX, type Knex } from './client.js';

type Query = Parameters<Knex['client']['query']>[1];

export const KNEX_WATCH: ClientWatch = {
  integration: 'clients',
  watch(value) {
    if (typeof value !== 'function' || !('transaction' in value)) return;
    const knex = value as unknown as Knex;
    if (typeof knex.context !== 'object' || typeof knex.client.dialect !== 'string' || knex.isTransaction)
      return;
    guardKnex(knex);
    if (!isFirstPatch(knex.context, 'transactions')) return;
    ClientTransactions.watch(knex.context, (transactions) => {
      watchTransactions(knex, transactions);
      return { current: (args) => transactions.current(args.map(outermostOf)) };
    });
  },
  isOpenTransaction: (tx: { readonly isTransaction?: unknown; isCompleted?(): boolean }) =>
    typeof (tx as unknown) === 'function' && tx.isTransaction === true && !tx.isCompleted?.(),
};

/** The tracked transaction of each connection. The key is the connection, because each savepoint has a Knex client of its own. */
const byConnection = processGlobal('knex', () => new WeakMap<object, ObservedTransaction>());

/**
 * Patches a Knex instance so that the library can reject unsafe statements, such as a write after a lost lock.
 *
 * @returns the instance's logger, as an identity that the instance shares with all its copies. The options object wouldn't do, because
 *   `withUserParams()` copies it.
 */
export function guardKnex(knex: object): object {
  const { client } = knex as Knex;
  guardClass(client, 'query', (self: Knex['client'], [connection, query]: [object, Query], send) => ({
    statement: typeof query === 'string' ? query : query.sql,
    family: familyOf({ client: self }),
    own: byConnection.get(connection),
    ask: async (sql) => ((await send.call(self, connection, sql)) as { response: unknown }).response,
    isFromClient: (logger) => logger === self.logger,
  }));
  return client.logger;
}

export function trackKnex(given: object, isolation?: unknown): ObservedTransaction {
  const tx = given as Knex;
  const ask = (sql: string): Promise<unknown> => KNEX.query(tx as never, sql);
  const own = new ObservedTransaction({ family: familyOf(tx), isolation, ask, showsReads: true });
  // Maps the connection to this transaction, so that later statements can be attributed to the transaction. This is asynchronous, but ends
  // before the first statement is sent: each statement also calls `acquireConnection()`, and gets its result after this call.
  tx.client
    .acquireConnection()
    .then((connection) => byConnection.set(connection as object, own))
    .catch(() => undefined);
  // Records the transaction's reads through the `query` event, which also reports the queries of streams.
  tx.on('query', ({ sql }) => own.noteRead(sql));
  return own;
}

function watchTransactions({ context }: Knex, transactions: ClientTransactions): void {
  wrapMethod(context, 'transaction', (begin, args) => {
    const isolation = ((args[1] ?? args[0]) as { readonly isolationLevel?: unknown } | undefined)
      ?.isolationLevel;
    if (typeof args[0] === 'function')
      return transactions.run(begin, args, (tx: Knex) => trackKnex(tx, isolation));
    return (begin(...args) as Promise<Knex>).then((tx) => {
      const own = transactions.register(tx, trackKnex(tx, isolation));
      manualTransactionsByHandle.set(tx, own);
      own.endWith(tx.executionPromise).catch(() => undefined);
      wrapMethod(tx, 'commit', (commit, values) => {
        const ending = (commit(...values) as Promise<unknown>).then((response) =>
          own.deferredError ? Promise.reject(own.deferredError) : response,
        );
        // Prevents an unhandled rejection. Knex's own `commit()` never rejects, so an application may not await it.
        ending.catch(() => undefined);
        return ending;
      });
      return tx;
    });
  });
  wrapMethod(context, 'withUserParams', (native, args) => {
    const copy = native(...args) as Knex;
    if (isFirstPatch(copy.context, 'transactions')) watchTransactions(copy, transactions);
    return copy;
  });
}

/** For the `tx` of a savepoint, returns the `tx` of its outermost transaction. Any other value is returned as it is. */
function outermostOf(arg: unknown): unknown {
  const isSavepoint = typeof arg === 'function' && Object.hasOwn(arg, 'parentTransaction');
  return isSavepoint ? outermostOf(Reflect.get(arg, 'parentTransaction')) : arg;
}
