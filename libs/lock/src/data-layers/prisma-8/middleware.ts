/**
 * Shows Prisma's middleware the transaction that a statement of the plain client has joined. Otherwise a cache would serve old rows to a
 * locked method, store rows that are never committed, and drop its entries before the commit.
 *
 * Prisma calls each statement, model call and transaction an **activity**. An activity whose parent is a transaction counts as a part of
 * that transaction. So these patches of the runtime give activities their parent. They don't decide where a statement runs.
 *
 * | what                      | why                                                                                       |
 * | ------------------------- | ----------------------------------------------------------------------------------------- |
 * | `parentOf`                | the parent of a statement                                                                 |
 * | `ea_startActivityOnRoute` | the parent of a model call, and a savepoint for a model call that has several statements  |
 * | `connection`              | the parent of a transaction that is a savepoint, and to learn each transaction's activity |
 */
import { wrapMethod } from '../../utils/wrap-method.js';
import { linkOf } from '../shared/injected-client-layer.js';
import type { Handle } from './handle.js';
import { refusalOfRoute, type Activity, type RuntimeTransaction } from './private-members.js';
import type { WatchedClient } from './watch.js';

type Work = (tx: unknown) => Promise<unknown>;

/** How the statements of a model call reach the database. */
interface Route {
  /** `'runtime'` for a call on the plain client. */
  readonly scope: string;
  transaction(parent: Activity, work: Work, options?: object): Promise<unknown>;
}

/** What the patches need from the data layer. */
export interface MiddlewareSource {
  /** The transaction that the running code's statements on the plain client join. */
  joined(): Handle | undefined;
  /** Runs a transaction that a model call begins for its statements. */
  runImplicit(begin: (work: Work) => Promise<unknown>, work: Work): Promise<unknown>;
}

export function patchActivities(client: WatchedClient, source: MiddlewareSource): void {
  const runtime = client.root.runtime();
  const joinedActivity = (): Activity | undefined => {
    const handle = source.joined();
    return handle && activityAround(handle);
  };
  wrapMethod(runtime, 'parentOf', (parentOf, args) => parentOf(...args) ?? joinedActivity());
  wrapMethod(
    runtime,
    'ea_startActivityOnRoute',
    (start, [route, activity, parent]: [Route, object, Activity?]) => {
      const handle = source.joined();
      const refusal = handle && refusalOfRoute(route);
      if (handle !== undefined && refusal !== undefined) {
        linkOf(handle).transaction.fail(refusal);
        return Promise.reject(refusal);
      }
      if (handle === undefined || route.scope !== 'runtime') return start(route, activity, parent);
      const transaction: Route['transaction'] = (call, work, options) =>
        source.runImplicit((inside) => route.transaction(call, inside, options), work);
      return start({ ...route, transaction }, activity, parent ?? joinedActivity());
    },
  );
  wrapMethod(runtime, 'connection', (connect, given: [object?]) =>
    client.openings.request(async (opening) => {
      if (opening === undefined) return connect(...given);
      const connection = (await connect({ activityParent: opening.parent, ...given[0] })) as object;
      wrapMethod(
        connection,
        'transaction',
        async (begin, args) => (opening.ofRuntime = (await begin(...args)) as RuntimeTransaction),
      );
      return connection;
    }),
  );
}

/** Runs work as a savepoint's activity. This is for the savepoint of a nested locked call, which Prisma doesn't begin itself. */
export async function inActivity<T>(
  outer: Handle,
  work: (activity: Activity | undefined) => Promise<T>,
): Promise<T> {
  const parent = outer.activity && lenient(outer.activity);
  const activity = parent?.acceptsChildren()
    ? await outer.ofRuntime.runtime.startTransactionActivity(parent)
    : undefined;
  const result = await work(activity).catch(async (error: unknown) => {
    await activity?.end({ by: 'rollback', outcome: 'succeeded' }).catch(() => undefined);
    throw error;
  });
  await activity?.end({ by: 'release', outcome: 'succeeded' });
  return result;
}

/** The activity of the innermost open savepoint or transaction around the running code. */
export function activityAround(root: Handle): Activity | undefined {
  const { transaction } = linkOf(root);
  for (let level: typeof transaction.root | undefined = transaction.level; level; level = level.enclosing) {
    const { activity } = (level.handle ?? root) as Handle;
    if (activity?.acceptsChildren()) return lenient(activity);
  }
  return undefined;
}

/**
 * Lets a model call go on after its transaction has ended, as it may if it wasn't awaited. Prisma would reject its next statement. For the
 * plain client, the library's gate decides that, as it does for every other ORM.
 */
function lenient(parent: Activity): Activity {
  return {
    activity: parent.activity,
    ctx: parent.ctx,
    acceptsChildren: () => parent.acceptsChildren(),
    adopt: (child) => ({ ...parent.adopt(child), transactionAcceptsChildren: () => true }),
    end: (result) => parent.end(result),
  };
}
