/**
 * Rejects a statement that a later Prisma sends through a new method of its driver, as version 8.1 did with `queryAll`. The library can't
 * move such a statement into a locked call's transaction, so a rollback would not undo it.
 */
import { LockConfigurationError } from '../../contracts/lock-error.js';
import type { Transaction } from '../../transactions/state/transaction.js';
import { wrapMethod } from '../../utils/wrap-method.js';
import type { Driver } from './private-members.js';

/** The methods that the library routes, and `explain`, which gets a statement but doesn't run it. */
const KNOWN = new Set(['constructor', 'query', 'queryAll', 'execute', 'acquireConnection', 'explain']);

/** @param joined - gives the transaction that the running code's statements must join */
export function refuseUnknownMethods(driver: Driver, joined: () => Transaction | undefined): void {
  for (const name of methodsOf(driver).difference(KNOWN))
    wrapMethod(driver, name, (native, args) => {
      const transaction = args.flat().some(isRequest) ? joined() : undefined;
      if (transaction === undefined) return native(...args);
      const refusal = new LockConfigurationError(
        `This version of Prisma sends a statement through its driver's ${name}(), which nestjs-distributed-lock doesn't know. The ` +
          'statement was refused, because it would run outside the transaction. Go back to the version of Prisma that you had, or ' +
          'update nestjs-distributed-lock.',
        { key: transaction.firstKey },
      );
      // A method that catches the error must not commit without that statement.
      transaction.fail(refusal);
      throw refusal;
    });
}

function isRequest(value: unknown): boolean {
  return 'sql' in Object(value);
}

/** The names of an object's own and inherited methods, without those that every object has. */
function methodsOf(object: object): Set<string> {
  const prototype = Reflect.getPrototypeOf(object);
  if (prototype === null) return new Set();
  const members = Object.entries(Object.getOwnPropertyDescriptors(object));
  const own = members.filter(([, { value }]) => typeof value === 'function').map(([name]) => name);
  return methodsOf(prototype).union(new Set(own));
}
