import { ownerOf } from '../../utils/provider-proxies.js';
import { isFirstPatch, wrapMethod, type Method } from '../../utils/wrap-method.js';
import { sendObserved, type ObservedStatement } from '../../transactions/layers/observed-transaction.js';
import { sendLazyQueriesOutside } from './lazy-queries-outside-locks.js';

/**
 * Makes the library's guards check each statement of a client, for example to reject a write after a lost lock. The client's lowest method
 * that sends a statement is wrapped on the class, because no hook sees the statements of all the client's copies and transactions.
 *
 * @param sample - an instance of the class to patch
 */
export function guardClass<Self, Args extends unknown[]>(
  sample: object,
  method: string,
  describe: (self: Self, args: Args, native: Method) => ObservedStatement,
): void {
  const owner = ownerOf(Reflect.getPrototypeOf(sample), method);
  sendLazyQueriesOutside();
  if (owner === undefined || !isFirstPatch(owner, `guards of ${method}`)) return;
  wrapMethod(owner, method, (send, args: Args, self: Self, native) =>
    sendObserved(describe(self, args, native), () => send(...args) as Promise<unknown>),
  );
}
