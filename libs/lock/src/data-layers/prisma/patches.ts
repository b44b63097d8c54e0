/**
 * Everything that `prismaTransactions()` changes in Prisma: five methods of one client, and one of the class of its adapter for `pg`.
 * A patch is never removed.
 *
 * | method                     | why                                                                                                 |
 * | -------------------------- | --------------------------------------------------------------------------------------------------- |
 * | `_request`                 | chooses the transaction before extensions choose a replica, and before `findUnique` calls are merged |
 * | `_executeRequest`          | passes the gate after the extensions, which may send queries of their own                           |
 * | `_transactionWithCallback` | makes a savepoint in a locked call. Elsewhere it makes a lock inside last until the commit          |
 * | `_transactionWithArray`    | makes a savepoint in a locked call                                                                  |
 * | `$disconnect`              | waits for transactional calls. Nest runs `onModuleDestroy` before they end, and Prisma would undo them |
 * | the adapter's `startTransaction` | ends a connection whose ROLLBACK has timed out, for every client of the process: see `rollback-timeout-guard.ts` |
 *
 * With the extension for replicas, `_request` is wrapped once more: see `primary-reads.ts`.
 *
 * A query that was in such an array gets its own `then`, `catch` and `finally`: see `batched-queries.ts`.
 *
 * Prisma has no public hook for this. A query extension makes a new client, which the services don't have. A proxy misses the delegates
 * and extended clients that services keep. The driver adapter gets the queries of several requests as one.
 */
import { wrapMethod } from '../../utils/wrap-method.js';
import type { Client } from './private-members.js';

export type Patches = Pick<
  Client,
  '_request' | '_executeRequest' | '_transactionWithCallback' | '_transactionWithArray' | '$disconnect'
>;

/** The replacements for Prisma's methods. Each first gets the client, extended client or `tx` on which the method was called. */
type Wrappers = {
  readonly [Name in keyof Patches]: (self: Client, ...args: Parameters<Patches[Name]>) => Promise<unknown>;
};

/**
 * Replaces methods of a Prisma client with the given wrappers.
 *
 * @returns the original methods.
 */
export function patchPrisma(root: Client, wrappers: Wrappers): Patches {
  const names = Object.keys(wrappers) as (keyof Patches)[];
  const native = Object.fromEntries(names.map((name) => [name, root[name]])) as Patches;
  for (const name of names)
    wrapMethod(root, name, (_native, [argument]: [never], self: Client) => wrappers[name](self, argument));
  return native;
}
