/** The body of the patched `createQueryRunner` of a `DataSource`. `patches.ts` says why that method is patched. */
import { types } from 'node:util';
import { makeRoomIn } from '../../../transactions/outside-work-tracker.js';
import { isInsideLock, levelAround } from '../../../transactions/state/transaction.js';
import { isJoined, type DataSourceRecord } from '../internals/data-source-record.js';
import { waitsForPool } from '../internals/pool-inspection.js';
import type { Runner, Source } from '../internals/private-members.js';
import {
  mayWrapJoinedRunners,
  noteEarlyMethods,
  queueWrappedQuery,
} from '../runners/late-runner-wrappers.js';
import { runnerLinkOf } from '../runners/runner-link.js';

/**
 * The patched `dataSource.createQueryRunner()`. Inside a locked method with a transaction, the new runner shares that transaction's
 * connection. Inside any other lock, the runner uses the primary instead of a replica.
 *
 * @param used - the object on which the method was called: the data source, or a proxy or copy of it
 * @param native - TypeORM's own method, or a wrapper of the application
 * @param isLate - whether the application has added that wrapper after startup
 */
export function createRunner(
  record: DataSourceRecord,
  used: Source,
  native: Source['createQueryRunner'],
  [mode, ...more]: Parameters<Source['createQueryRunner']>,
  isLate: boolean,
): Runner {
  const { dataSource, createJoinedRunner } = record;
  const source = types.isProxy(used) ? dataSource : used;
  const frame = createJoinedRunner && levelAround(record);
  if (createJoinedRunner && frame?.joinsAllQueries === true && makesSameRunners(source, dataSource)) {
    if (!isLate || !mayWrapJoinedRunners(runnerLinkOf(frame.transaction)))
      return createJoinedRunner(frame.transaction);
  }
  const runner = native.call(source, mode === 'slave' && isInsideLock() ? 'master' : mode, ...more);
  makeRoomIn(record.pool, () => waitsForPool(runner));
  if (isLate && isJoined(runner)) queueWrappedQuery(runner);
  if (!isLate && dataSource.createQueryRunner !== record.earlyCreateRunner) noteEarlyMethods(runner);
  return runner;
}

/**
 * Whether a copy of a data source creates the same runners as the original. If not, the copy prepares its connections itself, for example
 * with `SET app.tenant_id`, so it can't share the connection of a call.
 */
function makesSameRunners(copy: Source, original: Source): boolean {
  return copy.driver === original.driver && copy.createQueryRunner === original.createQueryRunner;
}
