/**
 * An application may set its tenant in a hook that TypeORM would not run for a savepoint of the library: a wrapper of
 * `startTransaction()` for an inner transaction, and also a subscriber for a nested call. That code would then run as the call's tenant.
 * Therefore the hook runs on a new runner, the **stand-in**, once the savepoint has begun.
 *
 * The stand-in begins nothing, and takes no connection. Its settings, and the statements that answer rows, go into the savepoint. The
 * others, such as the creation of a temporary table, have run at the start of the call.
 */
import { wrapMethod } from '../../../utils/wrap-method.js';
import { changesSettings } from '../../../sql/connection-settings.js';
import { answersRows, type SqlFamily } from '../../../sql/statements.js';
import type { DataSourceRecord } from '../internals/data-source-record.js';
import { isConnected, runnerBehind, textOfQuery, type Runner } from '../internals/private-members.js';

/** The stand-ins whose hooks are running, and what replaces TypeORM's `query` for each. */
export const standIns = new WeakMap<Runner, Runner['query']>();

/** @param runner - a joined one, in the savepoint */
export async function onStandIn(
  { source, family }: { readonly source: DataSourceRecord; readonly family: SqlFamily },
  runner: Runner,
  hooks: (standIn: Runner) => Promise<void>,
): Promise<void> {
  const standIn = source.sampleRunner();
  // In a test, all code may get one runner. The patches don't know a facade, and would begin a real transaction.
  if (standIn === undefined || isConnected(standIn) || runnerBehind(standIn) !== standIn) return;
  standIns.set(standIn, (query, ...more) => {
    const sql = textOfQuery(query);
    const isSetting = changesSettings(sql, family) && !/^SET TRANSACTION\b/i.test(sql);
    return isSetting || answersRows(sql, family) ? runner.query(query, ...more) : Promise.resolve([]);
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
 * Tells a start to the subscribers that may have set the tenant. One that also hears of the end may count transactions or collect
 * events, and the stand-in has no end. So it is left out, unless no other can have set the tenant.
 *
 * @param isSure - whether a hook has set a tenant in this transaction
 */
export async function tellStartAgain(
  { dataSource }: DataSourceRecord,
  standIn: Runner,
  isSure: boolean,
): Promise<void> {
  const all = dataSource.subscribers.filter((each) => START_HOOKS.some((hook) => hook in each));
  const subscribers =
    isSure && all.length === 1 ? all : all.filter((each) => !END_HOOKS.some((hook) => hook in each));
  const event = { dataSource, connection: dataSource, queryRunner: standIn, manager: standIn.manager };
  for (const hook of START_HOOKS) {
    for (const subscriber of subscribers)
      await (subscriber[hook] as ((given: object) => unknown) | undefined)?.call(subscriber, event);
  }
}
