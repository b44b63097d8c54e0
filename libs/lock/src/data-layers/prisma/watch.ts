/**
 * Patches every Prisma client, even without `prismaTransactions()`, so that the library sees its requests and transactions. A patch is
 * never removed. `primary-reads.ts` has one more.
 *
 * | where            | what              | why                                                                                        |
 * | ---------------- | ----------------- | ------------------------------------------------------------------------------------------ |
 * | the client class | `_executeRequest` | to reject unsafe requests, such as a write after a lost lock, once the extensions have run |
 * | the client       | `$transaction`    | to keep a lock that is taken inside until the commit, without `prismaTransactions()`       |
 */
import { isProxy } from 'node:util/types';
import { guardClass } from '../shared/statement-guard-patch.js';
import type { Statement } from '../../contracts/data-layer.js';
import type { ClientWatch } from '../../contracts/internal/database-client.js';
import { processGlobal } from '../../utils/process-global.js';
import { wrapMethod, type Method } from '../../utils/wrap-method.js';
import { runAt } from '../../core/call-tree/frames.js';
import { ObservedTransaction } from '../../transactions/layers/observed-transaction.js';
import { ClientTransactions } from '../shared/client-transaction-tracker.js';
import { sendIn } from './batched-queries.js';
import { effectsOf } from './client.js';
import {
  familyOf,
  handleOf,
  rawQueryOf,
  rootOf,
  type Client,
  type Handle,
  type Options,
  type Request,
} from './private-members.js';
import { readPrismaFromPrimary } from './primary-reads.js';

export const PRISMA_WATCH: ClientWatch = {
  integration: 'clients',
  watch(value) {
    const root = '$transaction' in value ? rootOf(value) : undefined;
    if (root === undefined) return;
    guardPrisma(root);
    readPrismaFromPrimary(root, value);
    ClientTransactions.watch(root, (transactions) => watchTransactions(root, transactions));
  },
  isOpenTransaction: (tx) =>
    isProxy(tx) && '$queryRaw' in tx && !('$connect' in tx) && typeof tx['_activeProvider'] === 'string',
};

const byHandle = processGlobal('prisma', () => new WeakMap<Handle, ObservedTransaction>());

/**
 * Patches a Prisma client so that the library can reject unsafe requests, such as a write after a lost lock. Returns an object that
 * identifies the client and all clients that `$extends` makes of it.
 */
export function guardPrisma(client: object): object {
  const root = rootOf(client) as Client;
  guardClass(root, '_executeRequest', ({ _originalClient: self }: Client, [request]: [Request]) => {
    // Finds the request's transaction, if that is an interactive one (`itx`). A request of a `$transaction([...])` is treated as having no
    // transaction, because at this point that transaction has no connection yet.
    const handle = request.transaction?.kind === 'itx' ? request.transaction : undefined;
    return {
      statement: statementOf(request),
      family: familyOf(self),
      own: handle && byHandle.get(handle),
      ask: (sql) => queryIn(self, handle, sql),
      isFromClient: (other) => other === self,
    };
  });
  return root;
}

export function statementOf(request: Request): Statement {
  return request.model === undefined ? rawQueryOf(request).sql : effectsOf(request.model, request.action);
}

export async function queryIn(root: Client, handle: Handle | undefined, sql: string): Promise<unknown> {
  const query = root.$queryRawUnsafe(sql);
  return handle === undefined ? runAt(undefined, () => query.then()) : sendIn(handle, query);
}

function watchTransactions(root: Client, transactions: ClientTransactions): void {
  // Returns Prisma's internal object for the transaction of a `tx`, or a dummy if a test's spy has passed a mock as the `tx`.
  const handleIn = (tx: Client): Handle =>
    (isProxy(tx) && rootOf(tx) === root && handleOf(tx)) || { kind: 'itx' };
  wrapMethod(root, '$transaction', (begin, args: [Method | unknown[], Options?], self: Client) => {
    const [work, options] = args;
    if (typeof work !== 'function' || transactions.watcher.hasLayer) return begin(...args);
    if ('$connect' in self) {
      return transactions.run(begin, args, (tx: Client) => {
        const { transactionOptions } = root._engineConfig as Partial<Client['_engineConfig']>;
        const isolation = options?.isolationLevel ?? transactionOptions?.isolationLevel;
        const handle = handleIn(tx);
        const own = new ObservedTransaction({
          family: familyOf(root),
          isolation,
          ask: (sql) => queryIn(root, handle, sql),
        });
        byHandle.set(handle, own);
        return own;
      });
    }
    // Here, `$transaction()` was called on a `tx`, and not on the client. So it creates a savepoint, which is tracked as part of the
    // enclosing transaction.
    const own = byHandle.get(handleIn(self));
    if (own === undefined) return begin(...args);
    return own.nest(() =>
      begin((tx: Client): unknown => (byHandle.set(handleIn(tx), own), work(tx)), ...args.slice(1)),
    );
  });
}
