import { callbackify } from 'node:util';
import { isPromise } from 'node:util/types';
import { rowsOf } from '../../sql/rows.js';
import { isRepeatableRead } from '../../transactions/guards/isolation.js';
import type { OrmContext, WatchedOrm } from '../../transactions/layers/watched-orm.js';
import { levelAround } from '../../transactions/transaction.js';
import { knownClientOf } from '../known-clients.js';

/** One transaction of a watched client. */
export interface Begun {
  /** What the application gets. */
  tx?: unknown;
  /** As its options name it. */
  readonly isolation: unknown;
  /** Only Knex shows that it hasn't. */
  mayHaveRead?: boolean;
  isRolledBack?: boolean;
}

/** The transactions of one client without a data layer. */
export class ClientTransactions implements OrmContext<Begun> {
  private readonly byTx = new WeakMap<object, Begun>();

  constructor(private readonly watcher: WatchedOrm<Begun>) {}

  /** Runs the client's own method, whose first argument is a callback that gets the `tx`. */
  run(
    native: (...args: unknown[]) => unknown,
    [work, ...more]: readonly unknown[],
    begun: Begun,
    listen?: (begun: Begun) => void,
  ): unknown {
    const { watcher } = this;
    if (typeof work !== 'function' || watcher.hasLayer) return native(work, ...more);
    const callback = (tx: unknown, ...others: unknown[]): unknown => {
      this.note(begun, tx);
      listen?.(begun);
      return watcher.runCallback(begun, (): unknown => Reflect.apply(work, undefined, [tx, ...others]));
    };
    let result: unknown;
    try {
      result = native(callback, ...more);
    } catch (error) {
      void watcher.end(begun, false);
      throw error;
    }
    // A driver of SQLite has ended it already.
    if (typeof (result as Partial<PromiseLike<unknown>> | undefined)?.then !== 'function') {
      void watcher.end(begun, true);
      return result;
    }
    const ended = this.endWith(begun, result as PromiseLike<unknown>);
    if (isPromise(result)) return ended;
    // Knex returns an emitter. An error that nobody awaits must stay unhandled.
    return Object.assign(result as object, {
      then: ended.then.bind(ended),
      catch: ended.catch.bind(ended),
      finally: ended.finally.bind(ended),
      asCallback: (callback: () => void) => (callbackify(() => ended)(callback), ended),
    });
  }

  /** A transaction without a callback. A locked method finds it among its arguments. */
  noteManual(begun: Begun, outcome: PromiseLike<unknown>): Begun {
    this.note(begun, begun.tx);
    this.endWith(begun, outcome).catch(() => undefined);
    return begun;
  }

  /** Inside a transaction with a frame, the argument may be the `tx` of that very transaction. */
  current(args: readonly unknown[]): Begun | undefined {
    for (const arg of args) {
      const begun = this.byTx.get(outermostOf(arg));
      if (begun !== undefined) return levelAround() === undefined ? begun : undefined;
    }
    return undefined;
  }

  async hasSnapshot({ tx, isolation, mayHaveRead = true }: Begun): Promise<boolean> {
    const client = knownClientOf(tx);
    if (client === undefined || !mayHaveRead) return false;
    const ask = async (sql: string): Promise<unknown> => rowsOf(await client.query(tx as never, sql));
    return isRepeatableRead(isolation, client.isMysql(tx as never), ask);
  }

  private note(begun: Begun, tx: unknown): void {
    begun.tx = tx;
    if (Object(tx) === tx) this.byTx.set(tx as object, begun);
  }

  /** Settles when its locks are released, so that its caller finds them free. */
  private endWith(begun: Begun, outcome: PromiseLike<unknown>): Promise<unknown> {
    return Promise.resolve(outcome).then(
      (answer) => this.watcher.end(begun, begun.isRolledBack !== true)?.then(() => answer) ?? answer,
      async (error: unknown) => {
        await this.watcher.end(begun, false);
        throw error;
      },
    );
  }
}

/** A savepoint of Knex names its transaction. */
function outermostOf(arg: unknown): object {
  const isSavepoint = typeof arg === 'function' && Object.hasOwn(arg, 'parentTransaction');
  return isSavepoint ? outermostOf(Reflect.get(arg, 'parentTransaction')) : (arg as object);
}
