/** Inside a lock, reads go to the primary, because a replica may lack what the last holder has written. */
import { isInsideLock } from '../../transactions/state/transaction.js';
import { isFirstPatch, wrapMethod } from '../../utils/wrap-method.js';
import { withQueryCallbacks, type Client } from './private-members.js';

/**
 * Sends reads inside a lock to the primary database, because a replica may lack the previous holder's writes. This is for clients with
 * `@prisma/extension-read-replicas`, which uses the primary for every query of a transaction. So inside a lock, the library pretends to
 * that one extension that each query is in a transaction.
 */
export function readPrismaFromPrimary(root: Client, client: object): void {
  if (!('$primary' in client && '$replica' in client) || !isFirstPatch(root, 'replicas')) return;
  wrapMethod(root, '_request', (send, args, self: Client, native) => {
    // Only the query callback of the replica extension must be wrapped, so the code below needs its index among the callbacks of all
    // extensions. `$primary()` returns the client as it was before the replica extension was added. That client's number of callbacks is
    // therefore the index.
    const before =
      isInsideLock() && self._extensions?.getAllClientExtensions?.()?.$primary?.call(self)._extensions;
    if (!before) return send(...args);
    const told = withQueryCallbacks(self, (callbacks, ...names) => {
      const at = before.getAllQueryCallbacks?.(...names).length;
      return callbacks.map((callback, index) =>
        index === at
          ? ({ model, operation, args: given, query }) =>
              callback({ model, operation, args: given, query, __internalParams: { transaction: {} } })
          : callback,
      );
    });
    return native.apply(told, args);
  });
}
