/**
 * The data layer of one client of Prisma 8. It runs the client's statements in the transaction of the locked call around them.
 *
 *     db.orm, db.query(), tx ──► Prisma's runtime ──► Handle ──► the gate ──► Prisma's driver
 *
 * Prisma itself begins and ends each transaction, so its options and its middleware apply as usual. The layer only chooses the connection
 * (`connections.ts`). `watch.ts` and `unknown-methods.ts` have the patches of the client and its driver, and `middleware.ts` those of the
 * runtime.
 */
import type { QueryGate } from '../../contracts/data-layer.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { PLAIN_WORDING } from '../../transactions/state/transaction-source.js';
import { InjectedLayer, linkOf } from '../shared/injected-client-layer.js';
import { adopt, failLate } from './callbacks.js';
import { connectionOfSavepoint, type PooledTransaction } from './connections.js';
import { queryOn } from './driver-statements.js';
import type { Handle } from './handle.js';
import { activityAround, inActivity, patchActivities } from './middleware.js';
import type { Begin, Opening } from './opening.js';
import { PooledOpening } from './pooled-opening.js';
import { refusalOfTransaction, type Client, type Options, type Tx } from './private-members.js';
import { refuseUnknownMethods } from './unknown-methods.js';
import type { WatchedClient } from './watch.js';

type Callback = (tx: Tx) => PromiseLike<unknown>;

type Work<T = unknown> = (handle: Handle) => Promise<T>;

const JOINING =
  'the client that you have provided to Nest: not through a connection of db.runtime(), or a copy of the client or of its method transaction';

export class Prisma8Layer extends InjectedLayer<Handle> {
  constructor(private readonly client: WatchedClient) {
    super({ isMysql: false, refusesAfterEnd: true, ignoresGivenText: true });
    client.watchRuntime();
    this.source.wording = { ...PLAIN_WORDING, joining: JOINING };
    this.source.client = client.root;
    client.joining = {
      joinedSend: () => {
        const handle = this.joined();
        return handle?.sendThrough(linkOf(handle).rootGate.forClient() as never);
      },
      runTransaction: (native, callback, options) => this.runTransaction(native, callback, options),
    };
    refuseUnknownMethods(client.root.runtime().driver, () => {
      const handle = this.joined();
      return handle && linkOf(handle).transaction;
    });
    patchActivities(client, {
      joined: () => this.joined(),
      runImplicit: (begin, work) => {
        const outer = this.joined();
        const alone = (): Promise<unknown> => begin(work);
        return outer === undefined ? alone() : this.nest(outer, begin as Begin, ({ tx }) => work(tx), alone);
      },
    });
  }

  /** Begins the transaction of a locked call, with the isolation level and the `timeout` of the client's `transactionOptions`. */
  async transaction<T>(work: Work<T>): Promise<T> {
    let first: PooledTransaction | undefined;
    const opening = new PooledOpening(this.client.pool, true);
    // The application's wrapper of `db.transaction()` may retry, or swallow an error. The method runs only once, and its error stands.
    const confirm = async (): Promise<T> => {
      const result = (await first?.work) as T;
      await (first?.ended ?? refuseReplacedMethod());
      return result;
    };
    const start = (tx: Tx): Promise<T> =>
      first === undefined
        ? this.runIn((first = opening.find(tx) ?? refuseReplacedMethod()), tx, work)
        : confirm();
    try {
      await this.client.openings.run(opening, (callback) => this.client.root.transaction(callback), start);
      return await confirm();
    } catch (error) {
      // A middleware's `activityEnded` can throw after the COMMIT.
      if (first?.isCommitted) await first.transaction?.end(true);
      throw error;
    }
  }

  query(sql: string, handle?: Handle): Promise<unknown> {
    return handle?.query(sql) ?? queryOn(this.client.pool, sql);
  }

  route(handle: Handle, gate: QueryGate<Handle>): Handle {
    return Object.assign(handle, { gate });
  }

  savepoint(outer: Handle, work: Work): Promise<unknown> {
    return inActivity(outer, (activity) =>
      outer.inSavepoint((inner) => work(Object.assign(inner, { activity }))),
    );
  }

  override txOf(handle: Handle): Tx {
    return adopt(handle, handle.tx);
  }

  /** `lazy-results.ts` handles the lazy queries of Prisma 8. */
  protected isLazyQuery(_value: object): _value is PromiseLike<unknown> {
    return false;
  }

  /** Runs the application's `db.transaction()`: as a savepoint if it joins a transaction, and otherwise as a transaction of its own. */
  private async runTransaction(
    native: Client['transaction'],
    callback: Callback,
    options?: Options,
  ): Promise<unknown> {
    const own = (): Promise<unknown> => this.runOwnTransaction((given) => native(given, options), callback);
    const outer = this.joined();
    if (outer === undefined) return own();
    linkOf(outer).isolation = outer.session.isolation;
    const work: Work = (handle) => Promise.try(callback, this.txOf(handle));
    // A savepoint can't have a `timeout`, because Prisma enforces one by closing the connection.
    const begin: Begin = (given) => native(given, { ...options, timeout: null });
    return this.nest(outer, begin, this.asSavepoint(outer, work, options?.isolationLevel), own);
  }

  /** If the application's wrapper of `db.transaction()` retries, each attempt is a transaction of its own, with its own locks. */
  private async runOwnTransaction(begin: Begin, callback: Callback): Promise<unknown> {
    let pooled: PooledTransaction | undefined;
    let ending: Promise<unknown> | undefined;
    const opening = new PooledOpening(this.client.pool, false);
    const attempt = (tx: Tx): PromiseLike<unknown> =>
      (pooled = opening.find(tx)) === undefined
        ? callback(tx)
        : new Promise((resolve, reject) => {
            ending = this.runAttempt(pooled as PooledTransaction, tx, callback, { resolve, reject }).catch(
              reject,
            );
          });
    // The caller must find the locks of the transaction free.
    return this.client.openings.run(opening, begin, attempt).finally(() => pooled?.hasRules && ending);
  }

  /**
   * Runs the application's callback in its transaction, and settles when that has ended and its locks are released.
   *
   * @param prisma - tells Prisma to commit or to roll back
   */
  private runAttempt(
    pooled: PooledTransaction,
    tx: Tx,
    callback: Callback,
    prisma: Omit<PromiseWithResolvers<unknown>, 'promise'>,
  ): Promise<unknown> {
    const work: Work = (handle) => {
      linkOf(handle).isolation = handle.session.isolation;
      const running = Promise.try(callback, this.txOf(handle));
      // Without a lock, Prisma closes the `tx` as soon as the callback ends, as it does without the library.
      const tell =
        (settle: (value: unknown) => void) =>
        (value: unknown): void => {
          if (pooled.hasRules) return;
          handle.isGated = false;
          settle(value);
        };
      void running.then(tell(prisma.resolve), tell(prisma.reject));
      return running;
    };
    return this.runOwn(async (inside) => {
      try {
        prisma.resolve(await Promise.race([this.runIn(pooled, tx, inside), pooled.ended]));
      } catch (error) {
        // If a lock is lost, the callback may still run. Prisma learns of the error only after the callback, or it would reject the
        // callback's next query with an error that doesn't name the lock. The ROLLBACK can't wait that long.
        if (pooled.transaction?.hasLocks || pooled.transaction?.failure) await pooled.abort();
        else prisma.reject(error);
        await pooled.ended.catch(() => undefined);
        throw error;
      }
      return pooled.ended;
    }, work);
  }

  /** Runs work in a transaction that Prisma has begun on a connection from the pool. */
  private runIn<T>(pooled: PooledTransaction, tx: Tx, work: Work<T>): Promise<T> {
    const handle = Object.assign(attach(pooled.handle, pooled, tx), { isGated: true });
    return (pooled.work = work(handle).finally(() => (handle.isGated = false)));
  }

  /** Runs a transaction of Prisma as a savepoint in `outer`. */
  private nest(outer: Handle, begin: Begin, work: Work, outside: () => Promise<unknown>): Promise<unknown> {
    const parent = activityAround(outer);
    const inside = async (inner: Handle, gate: QueryGate<Handle>): Promise<unknown> => {
      let running: Promise<unknown> | undefined;
      let isRolledBack = false as boolean;
      const connection = connectionOfSavepoint(this.route(inner, gate), () => (isRolledBack = true));
      const opening = { connect: () => Promise.resolve(connection), parent };
      const start = (tx: Tx): Promise<unknown> =>
        (running ??= failLate(inner, () => work(attach(inner, opening, tx))));
      const result = await this.client.openings.run(opening, begin, start);
      // The application's wrapper of `db.transaction()` has gone on after a rollback. Only an error makes the library send that rollback.
      if (isRolledBack) await running?.then(refuseReplacedMethod);
      return result;
    };
    return outer.gate.nested({
      tx: outer,
      begin: (on, callback) => on.inSavepoint(callback),
      work: inside,
      outside,
    });
  }
}

/** Gives a handle what Prisma's runtime has made for its transaction. */
function attach(handle: Handle, { ofRuntime = refuseReplacedMethod() }: Opening, tx: Tx): Handle {
  const refusal = refusalOfTransaction(ofRuntime);
  if (refusal !== undefined) throw refusal;
  return Object.assign(handle, { tx, ofRuntime, activity: ofRuntime.stack.top.activity });
}

function refuseReplacedMethod(): never {
  throw new LockConfigurationError(
    "prismaTransactions() can't run a locked method, because the client's method transaction was replaced. The replacement must pass " +
      'its callback on to one transaction of Prisma. In a test, replace the whole client by a mock, and use replaceLocks().',
  );
}
