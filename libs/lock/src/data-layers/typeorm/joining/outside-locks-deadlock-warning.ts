/**
 * Warns of a deadlock that the database can't see: a locked method awaits `outsideLocks()`, and a query in there waits for a row that the
 * method's own transaction has locked.
 *
 * This file watches the queries, and leaves the promise of the `outsideLocks()` callback alone. A listener on that promise would hide an
 * unhandled rejection, and returning a derived promise would replace the application's own.
 *
 * This works only with TypeORM, where the library sees each query. With other ORMs, `slow-wait-warning.ts` warns instead.
 */
import { AsyncLocalStorage } from 'node:async_hooks';
import { clearInterval, setInterval } from 'node:timers';
import { Logger } from '../../../utils/logger.js';
import { processGlobal } from '../../../utils/process-global.js';
import { LogThrottle } from '../../../utils/log-throttle.js';
import { holderAround, type Frame } from '../../../core/call-tree/frames.js';
import { andFinally } from '../../../utils/promises.js';
import { addContext } from '../../../core/context/ambient-contexts.js';
import { levelAround, type Transaction } from '../../../transactions/state/transaction.js';
import { waitsForPool } from '../internals/pool-inspection.js';
import type { Runner } from '../internals/private-members.js';

/** The locked call whose transaction the running code has left with `outsideLocks()`. */
interface LeftCall {
  readonly label: string;
  /**
   * The locked call's transaction. The reference is weak, because work started in `outsideLocks()`, such as a timer, may outlive the
   * transaction by days.
   */
  readonly transaction: WeakRef<Transaction>;
}

const { leftCalls } = processGlobal('outside-queries', () => ({
  leftCalls: new AsyncLocalStorage<LeftCall>(),
  context: addContext({ leave }),
}));

/**
 * How long a query in `outsideLocks()` must run before the library warns of a possible deadlock. The warning comes late and rarely, because
 * the query may only be slow.
 */
const STUCK_MS = 10_000;
const WARNING_INTERVAL_MS = 600_000;

const POLL_INTERVAL_MS = 1_000;

const warnings = new LogThrottle(WARNING_INTERVAL_MS);

/**
 * Runs the callback of `outsideLocks()`, and stores the surrounding locked call and its transaction in the callback's async context.
 * {@link watchIfOutside} uses both to warn if a query of the callback seems to wait for that transaction.
 *
 * The callback can't see the transaction's uncommitted writes, not even those of finished nested transactions.
 */
function leave<T>(work: () => T, from?: Frame): T {
  const label = holderAround(from)?.label;
  const transaction = from && levelAround(undefined, from)?.transaction;
  // A transaction has no SQL `family` if the library doesn't see its queries, as on SQLite. The library then can't know whether the
  // transaction is idle, so it gives no warning.
  if (label === undefined || transaction?.isOpen !== true || transaction.link.family === undefined)
    return work();
  return leftCalls.run({ label, transaction: new WeakRef(transaction) }, work);
}

/**
 * Watches a query that was sent inside `outsideLocks()`, while the locked call's transaction is still open. Warns of a deadlock if the
 * query takes long while that transaction is idle.
 */
export function watchIfOutside<T>(runner: Runner, response: Promise<T>): Promise<T> {
  const left = leftCalls.getStore();
  if (left?.transaction.deref()?.isOpen !== true) return response;
  let since = performance.now();
  const timer = setInterval(() => {
    const now = performance.now();
    const transaction = left.transaction.deref();
    if (transaction?.isOpen !== true) return clearInterval(timer);
    // Restarts the clock while the query still waits for a connection from the pool. That wait is no sign of a deadlock on a row, and a
    // full pool has its own warning.
    if (waitsForPool(runner)) since = now;
    const stillFor = now - Math.max(since, transaction.root.activeAt ?? 0);
    if (stillFor >= STUCK_MS && !transaction.isBusy && warnings.allows(left.label))
      warn(left.label, stillFor);
  }, POLL_INTERVAL_MS).unref();
  return andFinally(response, () => clearInterval(timer));
}

function warn(label: string, stillFor: number): void {
  new Logger('DistributedLock').warn(
    `${label} has a query in outsideLocks() that has run for ${Math.round(stillFor / 1_000)} s. Unless it is just slow, this is a deadlock: the ` +
      'query waits for a row that this call has locked, and the call waits for the query. If the method has written that ' +
      'row, start the query with afterCommit(() => …) instead, or after the locked call if it must also run after a rollback. If it ' +
      "is the key's own row, which typeormLock() locks even without a write, use a key prefix that is not in its resources, " +
      "such as 'upload-run:<id>' instead of 'upload:<id>', in every method that takes this lock.",
  );
}
