import { callbackify } from 'node:util';
import { isPromise } from 'node:util/types';
import type { Method } from '../../utils/wrap-method.js';
import { ObservedOrm, type OrmContext } from '../../transactions/layers/observed-orm.js';
import type { ObservedTransaction } from '../../transactions/layers/observed-transaction.js';
import { levelAround } from '../../transactions/state/transaction.js';

/**
 * Tracks the transactions that the application begins on a database client with a callback, as in `db.transaction((tx) => …)`. A lock that
 * is taken inside such a transaction can then last until the commit. This is for clients that are not set up for `transaction: true`.
 */
export class ClientTransactions implements OrmContext {
  private readonly byTx = new WeakMap<object, ObservedTransaction>();

  private constructor(readonly watcher: ObservedOrm) {}

  /**
   * Starts tracking a client's transactions, unless they are tracked already or the client has a data layer.
   *
   * @param identity - the object that identifies the client and all its copies
   * @param patch - wraps the client's methods. It is called once per client.
   */
  static watch(identity: object, patch: (transactions: ClientTransactions) => OrmContext | void): void {
    ObservedOrm.watch(identity, (watcher) => {
      const transactions = new ClientTransactions(watcher);
      return patch(transactions) ?? transactions;
    });
  }

  /**
   * Runs the client's original method for a transaction with a callback, such as `db.transaction(work)`, and records the begin and the end
   * of that transaction.
   *
   * @param track - creates the library's record of the transaction, and makes sure that the statements of the `tx` are attributed to that
   *   record
   */
  run<Tx>(native: Method, args: readonly unknown[], track: (tx: Tx) => ObservedTransaction): unknown {
    const work = args.find((each): each is Method => typeof each === 'function');
    if (work === undefined || this.watcher.hasLayer) return native(...args);
    let own: ObservedTransaction | undefined;
    const callback = (tx: Tx, ...others: unknown[]): unknown => {
      // A test's spy may pass any value as the `tx`. Only an object can be tracked.
      if (Object(tx) !== tx) return work(tx, ...others);
      // An application's retry wrapper may run this callback again after a conflict. If so, the previous attempt is recorded as rolled
      // back.
      void own?.end(false);
      const begun = (own = this.register(tx as object, track(tx)));
      const result = this.watcher.enter(begun, () => work(tx, ...others));
      // A synchronous callback must stay synchronous, because a driver for SQLite may commit as soon as the callback returns.
      const isAwaited = isPromise(result) || (begun.family !== undefined && isThenable(result));
      return isAwaited
        ? Promise.resolve(result).then((response) =>
            begun.isOpen ? begun.beforeCommit().then(() => response) : response,
          )
        : result;
    };
    let result: unknown;
    try {
      result = native(...args.with(args.indexOf(work), callback));
    } catch (error) {
      void own?.end(false);
      throw error;
    }
    if (!isThenable(result)) {
      void own?.end(true);
      return result;
    }
    const outcome = new Promise((resolve, reject) => void result.then(resolve, reject));
    const end = (): unknown => own?.endWith(outcome) ?? outcome;
    const ended = outcome.then(end, end);
    if (isPromise(result)) return ended;
    // Knex returns an event emitter with a `then`, so the caller gets that object with its promise methods replaced. If nobody awaits it,
    // an error still surfaces as an unhandled rejection.
    return Object.assign(result, {
      then: ended.then.bind(ended),
      catch: ended.catch.bind(ended),
      finally: ended.finally.bind(ended),
      asCallback: (callback: () => void) => (callbackify(() => ended)(callback), ended),
    });
  }

  /** Remembers the transaction of a `tx`, so that a locked method that gets the `tx` as an argument finds the transaction. */
  register(tx: object, own: ObservedTransaction): ObservedTransaction {
    this.byTx.set(tx, own);
    return own;
  }

  /**
   * Looks for a `tx` among a locked method's arguments, and returns its transaction. Returns undefined if there is none.
   *
   * It also returns undefined if the library already knows from the async context that the method runs in a transaction. That may be the
   * same transaction, which must not be reported twice.
   */
  current(args: readonly unknown[]): ObservedTransaction | undefined {
    for (const arg of args) {
      const own = this.byTx.get(arg as object);
      if (own !== undefined) return levelAround() === undefined ? own : undefined;
    }
    return undefined;
  }
}

function isThenable(value: unknown): value is PromiseLike<unknown> {
  return typeof (value as Partial<PromiseLike<unknown>> | null | undefined)?.then === 'function';
}
