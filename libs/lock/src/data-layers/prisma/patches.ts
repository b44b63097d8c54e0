/**
 * The patches with which `prismaTransactions()` runs a client's queries in the transaction of a locked call. A patch is never removed.
 *
 * | method                     | why                                                                                                  |
 * | -------------------------- | ---------------------------------------------------------------------------------------------------- |
 * | `_request`                 | to choose a query's transaction, before extensions choose a replica or `findUnique` calls are merged |
 * | `_executeRequest`          | to delay or reject a request. This comes after the extensions, which may send queries of their own   |
 * | `_transactionWithCallback` | to make a savepoint inside a locked call, and elsewhere to keep a lock taken inside until the commit |
 * | `_transactionWithArray`    | to make a savepoint inside a locked call                                                             |
 * | `$disconnect`              | to wait for running calls, whose transactions a disconnect in `onModuleDestroy` would roll back      |
 *
 * Other files have more patches:
 * - `rollback-timeout-guard.ts` patches the adapter class for `pg`, for the whole process, to close a connection whose ROLLBACK timed out.
 * - `primary-reads.ts` wraps `_request` once more if the client has the extension for replicas.
 * - `batched-queries.ts` replaces `then`, `catch` and `finally` on a query that was in a `$transaction([...])`.
 *
 * No public API of Prisma can do this. A query extension makes a new client, which the services don't have. A proxy misses the models and
 * extended clients that services have saved. The driver adapter gets the queries of several requests merged into one.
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
