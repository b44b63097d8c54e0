/**
 * Runs the application's hooks for the start of a transaction again when the library begins a savepoint in place of a transaction.
 *
 * A multi-tenant application may send `SET app.tenant_id` in a hook that TypeORM would not run for such a savepoint. For an inner
 * transaction, that is a wrapper of `startTransaction()`. For a nested locked call, it is also a subscriber. The inner code would then run
 * with the outer call's tenant id. So once the savepoint has begun, the hook runs on a throwaway query runner, the **stand-in**.
 *
 * The stand-in begins no transaction, and takes no connection. Its statements that change a setting or return rows go into the savepoint.
 * Its other statements, such as the creation of a temporary table, are skipped, because they have run at the start of the call.
 */
import { wrapMethod } from '../../../utils/wrap-method.js';
import { changesSettings } from '../../../sql/connection-settings.js';
import { returnsRows, type SqlFamily } from '../../../sql/sql-text-analysis.js';
import type { DataSourceRecord } from '../internals/data-source-record.js';
import { isConnected, runnerBehind, textOfQuery, type Runner } from '../internals/private-members.js';

/**
 * The throwaway query runners on which the application's hooks, such as `afterTransactionStart`, are running again for a savepoint. Such a
 * runner has no connection. The patched `query` calls the function in this map instead, which sends a statement in the savepoint or skips
 * it.
 */
export const standIns = new WeakMap<Runner, Runner['query']>();

/**
 * Runs the application's hooks for the start of a transaction on a throwaway query runner, which begins no transaction and takes no
 * connection. Statements of the hooks that change a setting or return rows are sent through `runner`, and all others are skipped.
 *
 * @param runner - a runner on the lock's connection, which sends those statements in the current savepoint
 */
export async function onStandIn(
  { source, family }: { readonly source: DataSourceRecord; readonly family: SqlFamily },
  runner: Runner,
  hooks: (standIn: Runner) => Promise<void>,
): Promise<void> {
  const standIn = source.sampleRunner();
  // The hooks are skipped if `createQueryRunner()` gives no safe throwaway runner. A connected runner isn't safe, because a test may share
  // it with all code. Nor is a facade around TypeORM's runner: the library's patches don't recognise it, so it would begin a real
  // transaction.
  if (standIn === undefined || isConnected(standIn) || runnerBehind(standIn) !== standIn) return;
  standIns.set(standIn, (query, ...more) => {
    const sql = textOfQuery(query);
    const isSetting = changesSettings(sql, family) && !/^SET TRANSACTION\b/i.test(sql);
    return isSetting || returnsRows(sql, family) ? runner.query(query, ...more) : Promise.resolve([]);
  });
  const restoreConnect = wrapMethod(standIn, 'connect', () => runner.connect());
  standIn.data = { ...standIn.data, ...runner.data };
  try {
    await hooks(standIn);
  } finally {
    restoreConnect();
    standIns.delete(standIn);
  }
}

const START_HOOKS = ['beforeTransactionStart', 'afterTransactionStart'];
const END_HOOKS = ['Commit', 'Rollback'].flatMap((end) => [
  `beforeTransaction${end}`,
  `afterTransaction${end}`,
]);

/**
 * Runs the subscribers' `beforeTransactionStart` and `afterTransactionStart` again for a nested locked method, which gets only a savepoint.
 * A multi-tenant application may set its tenant id in those hooks.
 *
 * A subscriber that also has a commit or rollback hook is skipped, because it would see a start without an end. It does run if it must be
 * the one that sets the tenant id: some hook has set one, and no other subscriber has a start hook.
 *
 * @param hasSetTenant - whether a hook has set a tenant id in this transaction
 */
export async function replayStartSubscribers(
  { dataSource }: DataSourceRecord,
  standIn: Runner,
  hasSetTenant: boolean,
): Promise<void> {
  const all = dataSource.subscribers.filter((each) => START_HOOKS.some((hook) => hook in each));
  const subscribers =
    hasSetTenant && all.length === 1 ? all : all.filter((each) => !END_HOOKS.some((hook) => hook in each));
  const event = { dataSource, connection: dataSource, queryRunner: standIn, manager: standIn.manager };
  for (const hook of START_HOOKS) {
    for (const subscriber of subscribers)
      await (subscriber[hook] as ((given: object) => unknown) | undefined)?.call(subscriber, event);
  }
}
