/** Inside a lock, reads go to the primary, because a replica may lack what the last holder has written. */
import { isInsideLock } from '../../transactions/state/transaction.js';
import { isFirstPatch, wrapMethod } from '../../utils/wrap-method.js';
import { withQueryCallbacks, type Client } from './private-members.js';

/**
 * Sends reads inside a lock to the primary, if the client has `@prisma/extension-read-replicas`. That extension never sends a query of a
 * transaction to a replica. So inside a lock, the extension is told that the query has a transaction. Other extensions see no change.
 */
export function readPrismaFromPrimary(root: Client, client: object): void {
  if (!('$primary' in client && '$replica' in client) || !isFirstPatch(root, 'replicas')) return;
  wrapMethod(root, '_request', (send, args, self: Client, native) => {
    // `$primary()` returns the client as it was before the replica extension. The number of that client's query callbacks is thus the index
    // of the replica extension's callback.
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
