import { AsyncResource } from 'node:async_hooks';
import { currentFrame, runAt } from '../../../core/call-tree/frames.js';
import { outsideLocks } from '../../../core/context/outside-locks.js';
import { type Placement } from '../../../core/context/ambient-contexts.js';
import { bindStartingCalls } from '../../../transactions/outside-work-tracker.js';
import type { DataSourceRecord } from '../internals/data-source-record.js';
import { managerContextsOf } from './manager-contexts.js';

/**
 * Captures the async context in which a locked method commits a query runner of its own, for the subscribers' commit event.
 *
 * That commit only releases a savepoint, so the event is sent later, when the locked call has really ended. Subscribers may keep collected
 * events in the async context, so the returned function sends the event in the captured one. It leaves that context's transactions, which
 * are over by then.
 *
 * - The event is `afterTransactionCommit` if the rows were stored, and `afterTransactionRollback` if they were undone.
 * - There is no event if the database never responded to the commit.
 * - `event.queryRunner` is the method's runner, which is inactive by then.
 * - The event comes before that of the call's own transaction, and its hooks are treated like the call's own.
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
