/**
 * Runs the application's start hooks for a savepoint of the library, so that the savepoint gets its own tenant.
 *
 * An application may set its tenant in a hook that TypeORM would not run for such a savepoint. For an inner transaction, that is a wrapper
 * of `startTransaction()`. For a nested call, it is also a subscriber. The inner code would then run with the outer call's tenant. So once
 * the savepoint has begun, the hook runs on a new runner, the **stand-in**.
 *
 * The stand-in begins no transaction, and takes no connection. Its statements that change a setting or return rows go into the savepoint.
 * Its other statements, such as the creation of a temporary table, are skipped, because they have run at the start of the call.
 */
import { wrapMethod } from '../../../utils/wrap-method.js';
import { changesSettings } from '../../../sql/connection-settings.js';
import { returnsRows, type SqlFamily } from '../../../sql/sql-text-analysis.js';
import type { DataSourceRecord } from '../internals/data-source-record.js';
import { isConnected, runnerBehind, textOfQuery, type Runner } from '../internals/private-members.js';

/** The stand-ins whose hooks are running, each with the function that replaces TypeORM's `query` for it. */
export const standIns = new WeakMap<Runner, Runner['query']>();

/**
 * Runs hooks on a new stand-in.
 *
 * @param runner - a joined runner, which sends the stand-in's statements in the savepoint
 */
export async function onStandIn(
  { source, family }: { readonly source: DataSourceRecord; readonly family: SqlFamily },
  runner: Runner,
  hooks: (standIn: Runner) => Promise<void>,
): Promise<void> {
  const standIn = source.sampleRunner();
  // Two kinds of runner can't be a stand-in. In a test, all code may get the same, connected runner. And the patches don't recognise a
  // facade of a runner, so its `startTransaction()` would begin a real transaction.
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
 * Calls the start hooks of the subscribers that may have set the tenant. A subscriber that also has an end hook is skipped, because it may
 * count transactions or collect events, and the stand-in never ends a transaction. Such a subscriber runs only if no other one can have set
 * the tenant.
 *
 * @param hasSetTenant - whether a hook has set a tenant in this transaction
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
