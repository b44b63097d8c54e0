import { AsyncResource } from 'node:async_hooks';
import { currentFrame, runAt } from '../../../core/call-tree/frames.js';
import { outsideLocks } from '../../../core/context/outside-locks.js';
import { type Placement } from '../../../core/context/ambient-contexts.js';
import { bindStartingCalls } from '../../../transactions/outside-work-tracker.js';
import type { DataSourceRecord } from '../internals/data-source-record.js';
import { managerContextsOf } from './manager-contexts.js';

/**
 * Captures the async context in which a locked method calls `commitTransaction()` on a query runner of its own. That commit only releases a
 * savepoint, so subscribers get its event later, after the locked call's real end. They may have collected their own events in that async
 * context. So the returned function runs the broadcast with the application's values of that context, but outside its transactions, which
 * are over by then. The library treats the broadcast like any other `afterTransactionCommit` hook of the call.
 *
 * The event is `afterTransactionCommit` if the rows were stored, and `afterTransactionRollback` if they were undone. There is no event if
 * the database never responded to the commit. The event names the method's runner, which is inactive by then, and comes before the call's
 * own event.
 */
export function captureCommitContext(record: DataSourceRecord): Placement {
  const context = new AsyncResource('DistributedLockCommit');
  const managers = (): readonly unknown[] => managerContextsOf(record).map((each) => each.manager());
  return (broadcast) => {
    const [frame, atEnd] = [currentFrame(), managers()];
    const asEndHook = bindStartingCalls(() => runAt(frame, broadcast));
    return context.runInAsyncScope(() =>
      managers().every((manager, index) => manager === atEnd[index]) ? asEndHook() : outsideLocks(asEndHook),
    );
  };
}
