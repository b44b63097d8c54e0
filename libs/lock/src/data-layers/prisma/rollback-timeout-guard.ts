/**
 * Closes a `pg` connection whose ROLLBACK has timed out before it was sent. Prisma would return that connection to the pool with its
 * transaction still open, and the next COMMIT on it would store the failed writes.
 *
 * The patch is on the class of Prisma's driver adapter, because Prisma exposes no connection, and also starts rollbacks by itself when its
 * `timeout` expires.
 */
import { READ_TIMEOUT } from '../../contracts/internal/database-client.js';
import { isFirstPatch, wrapMethod } from '../../utils/wrap-method.js';

interface AdapterTransaction {
  readonly client?: { end?(): unknown };
  executeRaw: (query: { readonly sql: string }) => Promise<unknown>;
}

/** The object that the application passes as Prisma's option `adapter`, such as `new PrismaPg(…)`. It creates the real driver adapter. */
interface Factory {
  readonly adapterName?: string;
  connect(): Promise<object>;
}

/**
 * Makes Prisma's adapter for `pg` close a connection whose ROLLBACK has timed out. Does nothing for another adapter, or for an
 * application's wrapper that only passes calls on to `PrismaPg`.
 */
export function guardRollbacks(client: { readonly _engineConfig?: { readonly adapter?: Factory } }): void {
  const factory = client._engineConfig?.adapter;
  if (factory?.adapterName === '@prisma/adapter-pg' && Object.hasOwn(factory, 'externalPool'))
    patchAdapter(factory).catch(() => undefined);
}

/**
 * Patches `startTransaction` on the class of the adapter that `PrismaPg` creates. That class is not exported, and Prisma may have created
 * its adapter already. So to find the class, this lets `PrismaPg` create another adapter around a fake pool. No code of a subclass runs,
 * because that could open a connection.
 */
async function patchAdapter(factory: Factory): Promise<void> {
  const base = baseClassOf(factory);
  if (base === factory) return;
  const sample = await base.connect.call({ externalPool: { on: () => undefined } });
  const ofAdapters = Object.getPrototypeOf(sample) as object;
  if (isFirstPatch(ofAdapters, 'rollbacks'))
    wrapMethod(ofAdapters, 'startTransaction', (start, args) =>
      (start(...args) as Promise<AdapterTransaction>).then(guard),
    );
}

function baseClassOf(factory: Factory): Factory {
  const parent = Object.getPrototypeOf(factory) as Factory;
  return 'connect' in parent ? baseClassOf(parent) : factory;
}

function guard(tx: AdapterTransaction): AdapterTransaction {
  const { executeRaw } = tx;
  // Closes the connection after a timeout, which makes the server roll back, and reports success. After an error, Prisma 6 would never
  // release the connection, and its pool would shrink.
  const endIfNoResponse = (error: unknown): number => {
    if ((error as Error | undefined)?.message !== READ_TIMEOUT || tx.client?.end === undefined) throw error;
    void tx.client.end();
    return 0;
  };
  tx.executeRaw = (query) => {
    const response = executeRaw.call(tx, query);
    // This also covers ROLLBACK TO SAVEPOINT. If that timed out unsent, the COMMIT would store the writes of the failed nested transaction.
    return query.sql.startsWith('ROLLBACK') ? response.catch(endIfNoResponse) : response;
  };
  return tx;
}
