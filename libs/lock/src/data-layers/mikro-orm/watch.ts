/**
 * Patches every MikroORM instance, even without `mikroOrmTransactions()`, so that the library sees its transactions, and can reject unsafe
 * statements. The statements are checked in MikroORM's internal SQL client: Knex in version 6, and Kysely in version 7.
 */
import type { ClientWatch } from '../../contracts/internal/database-client.js';
import { LockError } from '../../contracts/lock-error.js';
import { hasMethods } from '../../utils/private-members.js';
import { isFirstPatch, wrapMethod } from '../../utils/wrap-method.js';
import { ObservedOrm } from '../../transactions/layers/observed-orm.js';
import { ObservedTransaction } from '../../transactions/layers/observed-transaction.js';
import { isInsideLock } from '../../transactions/state/transaction.js';
import { guardKnex, trackKnex } from '../knex/watch.js';
import { guardKysely, trackKysely } from '../kysely/watch.js';
import {
  identityOfMikroOrm,
  inContext,
  isMikroOrm,
  TransactionEvents,
  type MikroOrm,
} from './mikro-orm-context.js';

export const MIKRO_ORM_WATCH: ClientWatch = {
  integration: 'mikroOrm',
  watch(value) {
    if (!isMikroOrm(value)) return;
    const connection = Object(value.em.getConnection()) as object;
    if (isFirstPatch(connection, 'guards')) guardStatements(value, connection);
    watchTransactions(value, connection);
  },
  // Tells whether an argument of a locked method is an open transaction. With MikroORM the answer is always false, because its transactions
  // are found through the entity manager.
  isOpenTransaction: () => false,
};

/**
 * Patches MikroORM's internal Knex or Kysely client so that the library can reject unsafe statements, such as a write after a lost lock.
 * Returns an object that identifies the client and all its copies.
 *
 * This is called repeatedly, and not once at startup, because MikroORM creates the client late, and again when it reconnects.
 */
export function guardMikroOrm(connection: { getKnex?(): object; getClient?(): object }): object | undefined {
  if (connection.getKnex !== undefined) return guardKnex(connection.getKnex());
  const client = connection.getClient?.();
  return hasMethods(client, 'getExecutor') ? guardKysely(client) : undefined;
}

function guardStatements({ driver = {} }: MikroOrm, connection: object): void {
  wrapMethod(connection, 'executeQuery', (send, args) => {
    if (isInsideLock()) guardMikroOrm(connection);
    return send(...args);
  });
  // Keeps MikroORM from converting the library's errors to a `DriverException`, in which the caller would not recognize a `LockError`.
  wrapMethod(driver, 'convertException', (convert, [error]) =>
    error instanceof LockError ? error : convert(error),
  );
  // Inside a lock, reads go to the primary, because a replica may lack what the last holder has written.
  if (driver.replicas?.length)
    wrapMethod(driver, 'getConnection', (native, args) =>
      isInsideLock() ? native('write') : native(...args),
    );
}

/**
 * Tracks the application's transactions, so that a lock taken inside one lasts until the transaction ends. This applies only without
 * `mikroOrmTransactions()`.
 */
function watchTransactions(orm: MikroOrm, connection: object): void {
  ObservedOrm.watch(identityOfMikroOrm(orm), (watcher) => {
    const byTx = new WeakMap<object, ObservedTransaction>();
    const begun = (tx: object): void => {
      if (watcher.hasLayer || byTx.has(tx)) return;
      guardMikroOrm(connection);
      if (typeof tx === 'function') byTx.set(tx, trackKnex(tx));
      else if (hasMethods(tx, 'getExecutor')) byTx.set(tx, trackKysely(tx, undefined, true));
      // A `tx` that is neither Knex's nor Kysely's belongs to MongoDB. It is tracked too, but the library can send no SQL in it.
      else byTx.set(tx, new ObservedTransaction({ family: undefined, ask: () => Promise.resolve([]) }));
    };
    const events = new TransactionEvents(orm.em, {
      // Knex must be patched before the transaction begins. A Knex transaction saves the client's `query` method when it begins, and would
      // miss a later patch.
      beforeBegin: () => hasMethods(connection, 'getKnex') && guardMikroOrm(connection),
      begun,
      beforeCommit: (tx) => byTx.get(tx)?.transaction?.checkLocks(),
      ended: (tx, isCommitted) => byTx.get(tx)?.end(isCommitted),
    });
    // `begin` is wrapped, because no event names the isolation level, or reports the transaction that a flush begins.
    wrapMethod(connection, 'begin', async (begin, args: [{ ctx?: object; isolationLevel?: unknown }?]) => {
      const tx = (await begin(...args)) as object;
      if (args[0]?.ctx === undefined && Object(tx) === tx) begun(tx);
      const own = byTx.get(tx);
      if (own !== undefined) own.isolation ??= args[0]?.isolationLevel;
      return tx;
    });
    // `commit` is wrapped to end the tracked transaction after a failed COMMIT. No event reports that failure, and code that commits by
    // hand may never call `rollback()`.
    wrapMethod(connection, 'commit', async (commit, args: [object]) => {
      try {
        return await commit(...args);
      } catch (error) {
        const own = byTx.get(args[0]);
        const ending = own?.hasEndResponse === true ? own.end(false) : undefined;
        // `ending` is the library's cleanup of the transaction. It is awaited only if the COMMIT itself has failed. `commit()` also throws
        // if a subscriber fails after a successful COMMIT. The application then calls `rollback()`, which needs the entity manager to still
        // have its transaction, and the cleanup would remove that.
        if (own?.isCommitted === false) await ending;
        throw error;
      }
    });
    const ownOf = (tx: object | undefined): ObservedTransaction | undefined =>
      tx && byTx.get(events.rootOf(tx) ?? tx);
    return {
      current(args) {
        const tx = events.current(args);
        const own = ownOf(tx);
        if (tx === undefined || own?.hasEnded === true) return undefined;
        return (events.rootOf(tx) && own) ?? 'unseen';
      },
      leave(work) {
        // Removes a committed transaction from the entity manager. After `em.transactional()`, the entity manager keeps that transaction,
        // which would reject the queries of `afterCommit()` callbacks.
        const own = ownOf(events.current([]));
        if (own?.hasEnded === true && own.isCommitted) inContext(orm.em).resetTransactionContext();
        return work();
      },
    };
  });
}
