import { AsyncResource } from 'node:async_hooks';
import { currentFrame, runAt } from '../../../core/call-tree/frames.js';
import { outsideLocks } from '../../../core/context/outside-locks.js';
import { type Placement } from '../../../core/context/ambient-contexts.js';
import { bindStartingCalls } from '../../../transactions/outside-work-tracker.js';
import type { DataSourceRecord } from '../internals/data-source-record.js';
import { managerContextsOf } from './manager-contexts.js';

/**
 * Captures the current async context, and returns a function that later sends TypeORM's commit event in that context.
 *
 * This is used when a locked method commits a query runner that it has created. That commit only releases a savepoint, so subscribers get
 * the event later, when the lock's transaction has ended. They still need the original context, because they may have collected events in
 * it. Only that context's transactions are left out, because they are over by then.
 *
 * - The event is `afterTransactionCommit` if the rows were stored, and `afterTransactionRollback` if they were undone.
 * - There is no event if the database never responded to the real COMMIT.
 * - `event.queryRunner` is the method's runner, which has no active transaction by then.
 * - Subscribers get this event before the event for the lock's transaction. The library treats their hooks alike in both events.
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
