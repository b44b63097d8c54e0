/**
 * Keeps a lock that is taken inside `withTransaction(db.runtime(), callback)` until that transaction ends.
 *
 * That function is an export of an ES module, so the library can wrap neither it nor its callback. But it awaits `runtime.connection()`,
 * then `connection.transaction()`, and then runs the callback. So an async context that `transaction()` enters reaches the callback, and
 * because of the first `await`, it doesn't reach the function's caller.
 *
 * The library only observes such a transaction, even if the client has a data layer: the queries of the plain client never join it. So
 * its rollback undoes none of their writes, and mustn't drop the `afterCommit()` work that may announce them.
 */
import { AsyncLocalStorage } from 'node:async_hooks';
import {
  addContext,
  type AmbientContext,
  type PlacedCall,
  type Placement,
} from '../../core/context/ambient-contexts.js';
import { ObservedOrm } from '../../transactions/layers/observed-orm.js';
import type { ObservedTransaction } from '../../transactions/layers/observed-transaction.js';
import { wrapMethod } from '../../utils/wrap-method.js';
import type { Openings } from './opening.js';
import type { Connection, Runtime } from './private-members.js';

/** The transaction of one call of `withTransaction()`. */
interface Call {
  /** Set once the BEGIN has succeeded. */
  own?: ObservedTransaction;
}

/** Takes an observed connection from the pool, and reports the transaction that begins on it. */
type Connect = (onBegin: (own: ObservedTransaction) => void) => Promise<Connection>;

export class RuntimeTransactions implements AmbientContext {
  /** The calls around the running code, the outermost first. */
  private readonly calls = new AsyncLocalStorage<readonly Call[] | undefined>();
  private watcher!: ObservedOrm;

  constructor(
    runtime: Runtime,
    private readonly openings: Openings,
    private readonly connect: Connect,
  ) {
    ObservedOrm.watch(this, (watcher) => ((this.watcher = watcher), { current: () => undefined }));
    addContext(this);
    wrapMethod(runtime, 'connection', (native, args) =>
      isFromWithTransaction(args) && openings.current === undefined
        ? this.follow(() => native(...args) as Promise<object>)
        : native(...args),
    );
  }

  leave<T>(work: () => T): T {
    return this.calls.getStore() === undefined ? work() : this.calls.run(undefined, work);
  }

  place(args: readonly unknown[], call?: PlacedCall): Placement | undefined {
    if (this.calls.getStore() === undefined) return undefined;
    if (call?.isEvent === true) return (work) => this.leave(work);
    const placeInside = ([outermost, ...others]: readonly Call[]): Placement | undefined =>
      outermost?.own === undefined
        ? this.watcher.place(args, call)
        : this.watcher.enter(outermost.own, () => placeInside(others));
    return placeInside(this.openCalls());
  }

  /** Tells the transactions around the running code of a statement on the plain client. `sql` is undefined for a whole connection. */
  noteBeside(sql?: string): void {
    for (const { own } of this.calls.getStore() ?? []) own?.noteBeside(sql);
  }

  private openCalls(): readonly Call[] {
    return this.calls.getStore()?.filter(({ own }) => own?.hasEnded === false) ?? [];
  }

  /** Gets a connection of the runtime, and follows each of its transactions. */
  private async follow(request: () => Promise<object>): Promise<object> {
    let latest: Call = {};
    const opening = { connect: (): Promise<Connection> => this.connect((own) => (latest.own = own)) };
    const connection = await this.openings.provide(opening, request);
    wrapMethod(connection, 'transaction', (begin, args) => {
      const call = (latest = {});
      const beginning = Promise.try(begin, ...args) as Promise<object>;
      this.calls.enterWith([...this.openCalls(), call]);
      return beginning.then((transaction) => endAfter(transaction, ['commit', 'rollback'], () => call));
    });
    // At a timeout, Prisma ends the transaction without those methods.
    return endAfter(connection, ['release', 'destroy'], () => latest);
  }
}

/** Makes each of these methods release the transaction's locks before it resolves. `own` knows whether it has seen a COMMIT. */
function endAfter(object: object, methods: readonly string[], call: () => Call): object {
  for (const name of methods)
    wrapMethod(object, name, (end, args) => Promise.try(end, ...args).finally(() => call().own?.end(false)));
  return object;
}

/**
 * Only `withTransaction()` passes `undefined`, in place of a model call's options. The application's own `connection()` has no argument,
 * and must not be followed: in `Promise.all([connection.transaction(), other()])`, the async context would reach `other()`.
 */
function isFromWithTransaction(args: readonly unknown[]): boolean {
  return args.length === 1 && args[0] === undefined;
}
