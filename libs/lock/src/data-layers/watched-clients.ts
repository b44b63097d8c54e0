/**
 * Prisma, Drizzle, Knex and Kysely without a data layer. None has a hook around a transaction, so `LockModule` wraps the method that
 * begins one, unless it has `integrations: { clients: false }`. A lock inside then lasts until the commit. A patch is never removed.
 *
 * | client  | what is wrapped                                                                                                    |
 * | ------- | ------------------------------------------------------------------------------------------------------------------ |
 * | Prisma  | the client's `$transaction`                                                                                        |
 * | Drizzle | its session's `transaction`                                                                                        |
 * | Knex    | its context's `transaction` and `withUserParams`. Each `tx` gets a listener for `query`                             |
 * | Kysely  | the classes of the builders of `transaction()` and `startTransaction()`, and `executeQuery` in a `tx` of the second |
 *
 * `./prisma/replicas.ts` and `./drizzle/replicas.ts` have the patches for clients with replicas.
 */
import { hasMethods } from '../contracts/private-members.js';
import { ownerOf } from '../contracts/proxied-providers.js';
import { WatchedOrm } from '../transactions/layers/watched-orm.js';
import { takesSnapshot } from '../transactions/guards/isolation.js';
import { checkWritesOfManual } from '../transactions/guards/unseen-transactions.js';
import { COPIES } from './kysely/client.js';
import { wrapMethod } from '../contracts/wrap-method.js';
import { replicasOf, rootOf as rootOfDrizzle } from './drizzle/private-members.js';
import { readDrizzleFromPrimary } from './drizzle/replicas.js';
import { rootOf as rootOfPrisma, type Client } from './prisma/private-members.js';
import { readPrismaFromPrimary } from './prisma/replicas.js';
import { ClientTransactions, type Begun } from './shared/client-transactions.js';

/** Watches a provider that is such a client, and those in its plain fields. */
export function watchClientsOf(provider: unknown): void {
  if (Object(provider) !== provider || Array.isArray(provider) || ArrayBuffer.isView(provider)) return;
  attempt(() => watchClient(provider as object));
  attempt(() => {
    for (const { value } of Object.values(Object.getOwnPropertyDescriptors(provider)))
      if (Object(value) === value) attempt(() => watchClient(value as object));
  });
}

/** A provider may be a mock, or a proxy that works only inside a request. */
function attempt(work: () => void): void {
  try {
    work();
  } catch {
    // It is no client.
  }
}

function watchClient(client: object): void {
  if ('$transaction' in client) return watchPrisma(client);
  if (!('transaction' in client)) return;
  if (typeof client === 'function') return watchKnex(client);
  if (hasMethods(client, 'selectFrom', 'getExecutor')) return watchKysely(client as Kysely);
  watchDrizzle(client);
}

interface Options {
  readonly isolationLevel?: unknown;
}

function watch(identity: object, patch: (transactions: ClientTransactions) => void): void {
  WatchedOrm.watch<Begun>(identity, (watcher) => {
    const transactions = new ClientTransactions(watcher);
    patch(transactions);
    return transactions;
  });
}

function watchPrisma(client: object): void {
  const root = rootOfPrisma(client);
  if (root === undefined) return;
  readPrismaFromPrimary(root, client);
  watch(root, (transactions) =>
    wrapMethod(root, '$transaction', (native, args, self) => {
      // That of a `tx` makes a savepoint.
      if (!('$connect' in Object(self))) return native(...args);
      const { transactionOptions } = root._engineConfig as Partial<Client['_engineConfig']>;
      const isolation =
        (args[1] as Options | undefined)?.isolationLevel ?? transactionOptions?.isolationLevel;
      return transactions.run(native, args, { isolation });
    }),
  );
}

function watchDrizzle(client: object): void {
  const root = rootOfDrizzle(client);
  if (root === undefined) return;
  readDrizzleFromPrimary(root, replicasOf(client));
  watch(root, (transactions) =>
    wrapMethod(root.session, 'transaction', (native, args) =>
      transactions.run(native, args, { isolation: (args[1] as Options | undefined)?.isolationLevel }),
    ),
  );
}

interface Knex {
  readonly context: object;
  readonly client: { readonly dialect?: string };
  readonly isTransaction?: boolean;
  readonly executionPromise: Promise<unknown>;
  on(event: 'query', listener: (query: { readonly sql: string }) => void): unknown;
}

function watchKnex(knex: Knex): void {
  const { context, client, isTransaction } = knex;
  if (typeof context !== 'object' || typeof client.dialect !== 'string' || isTransaction === true) return;
  if (!knexCopies.has(context)) watch(context, (transactions) => patchKnex(knex, transactions));
}

/** The contexts of the copies that `withUserParams()` has made. */
const knexCopies = new WeakSet<object>();

function patchKnex({ context, client }: Knex, transactions: ClientTransactions): void {
  const listen = (begun: Begun, check?: (sql: string) => void): void => {
    begun.mayHaveRead = false;
    (begun.tx as Knex).on('query', ({ sql }) => {
      check?.(sql);
      begun.mayHaveRead ||= takesSnapshot(sql, client.dialect === 'mysql');
      // After a `rollback()` without an error, Knex resolves.
      begun.isRolledBack ||= /^ROLLBACK;?$/i.test(sql);
    });
  };
  wrapMethod(context, 'transaction', (native, args) => {
    const isolation = ((args[1] ?? args[0]) as Options | undefined)?.isolationLevel;
    if (typeof args[0] === 'function') return transactions.run(native, args, { isolation }, listen);
    const check = checkWritesOfManual();
    return (native(...args) as Promise<Knex>).then((tx) => {
      listen(transactions.noteManual({ tx, isolation }, tx.executionPromise), check);
      return tx;
    });
  });
  wrapMethod(context, 'withUserParams', (native, args) => {
    const copy = native(...args) as Knex;
    knexCopies.add(copy.context);
    patchKnex(copy, transactions);
    return copy;
  });
}

interface Kysely {
  readonly isTransaction: boolean;
  transaction(): object;
  /** Since 0.28. */
  startTransaction?(): object;
  getExecutor(): { readonly adapter: object };
}

/** One per watched client, and shared by its copies. MikroORM's own client has the same classes. */
const kyselyAdapters = new WeakSet<object>();

/** By class, because each copy of a client makes its builders itself. */
function watchKysely(client: Kysely): void {
  if (client.isTransaction) return;
  kyselyAdapters.add(client.getExecutor().adapter);
  // A spy on the client must not see these calls.
  const methods = ownerOf(Reflect.getPrototypeOf(client), 'transaction') as Kysely;
  watch(methods, (transactions) => {
    const ofBuilders = Object.getPrototypeOf(methods.transaction.call(client)) as object;
    const levels = new WeakMap<object, unknown>();
    for (const name of ['setIsolationLevel', 'setAccessMode']) {
      wrapMethod(ofBuilders, name, (native, args, self) => {
        const builder = native(...args) as object;
        levels.set(builder, name === 'setIsolationLevel' ? args[0] : levels.get(self));
        return builder;
      });
    }
    wrapMethod(ofBuilders, 'execute', (native, args, self) =>
      transactions.run(native, args, { isolation: levels.get(self) }),
    );
    const manual = methods.startTransaction?.call(client);
    wrapMethod(Object.getPrototypeOf(manual ?? {}) as object, 'execute', async (begin, args) => {
      const check = checkWritesOfManual();
      const tx = (await begin(...args)) as Kysely;
      return kyselyAdapters.has(tx.getExecutor().adapter) ? withCheck(tx, check) : tx;
    });
  });
}

/** A manual transaction can't keep a lock, because its commit may come from any of its copies. */
function withCheck(tx: Kysely, check: (sql: string) => void): Kysely {
  wrapMethod(tx.getExecutor(), 'executeQuery', (send, args) => {
    check((args[0] as { readonly sql: string }).sql);
    return send(...args);
  });
  for (const name of COPIES) wrapMethod(tx, name, (copy, args) => withCheck(copy(...args) as Kysely, check));
  return tx;
}
