import { AsyncResource } from 'node:async_hooks';
import { currentFrame, runAt } from '../../../core/call-tree/frames.js';
import { outsideLocks } from '../../../core/context/outside-locks.js';
import { type Placement } from '../../../core/context/ambient-contexts.js';
import { keepingStarters } from '../../../transactions/outside-work.js';
import type { DataSourceRecord } from '../internals/data-source-record.js';
import { managerContextsOf } from './manager-contexts.js';

/**
 * Keeps the async context of a runner's commit for its delayed end event, because subscribers may collect events there. Only the
 * application's part of that context comes back. The transactions in it are over by then, and the event counts as an end hook.
 *
 * That event is `afterTransactionCommit` if the rows were stored, and `afterTransactionRollback` if they were undone. There is none if
 * the database never answered the commit. It names the method's runner, now inactive, and comes before the call's own event.
 */
export function keepCommitContext(record: DataSourceRecord): Placement {
  const context = new AsyncResource('DistributedLockCommit');
  const managers = (): readonly unknown[] => managerContextsOf(record).map((each) => each.manager());
  return (tell) => {
    const [frame, atEnd] = [currentFrame(), managers()];
    const asEndHook = keepingStarters(() => runAt(frame, tell));
    return context.runInAsyncScope(() =>
      managers().every((manager, index) => manager === atEnd[index]) ? asEndHook() : outsideLocks(asEndHook),
    );
  };
}
