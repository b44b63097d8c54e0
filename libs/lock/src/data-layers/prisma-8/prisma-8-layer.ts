/**
 * The data layer of one client of Prisma 8. It runs the client's statements in the transaction of the locked call around them.
 *
 *     db.orm, db.query(), tx ──► Prisma's runtime ──► Handle ──► the gate ──► Prisma's driver
 *
 * Prisma itself begins and ends each transaction, so its options and its middleware apply as usual. The layer only chooses the connection
 * (`connections.ts`). `watch.ts` has the patches of the client and its driver, and `middleware.ts` those of the runtime.
 */
import type { QueryGate } from '../../contracts/data-layer.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { hasCode } from '../../sql/database-errors.js';
import { handleRegistry } from '../../transactions/handle-registry.js';
import { missingMembersText } from '../../utils/private-members.js';
import { InjectedLayer, linkOf } from '../shared/injected-client-layer.js';
import { adopt, failLate, onlyOnce } from './callbacks.js';
import { connectionOfSavepoint, PooledTransaction } from './connections.js';
import { queryOn } from './driver-statements.js';
import type { Handle } from './handle.js';
import { activityAround, inActivity, patchActivities } from './middleware.js';
import {
  missingTransactionMembers,
  type Client,
  type Options,
  type RuntimeTransaction,
  type Tx,
} from './private-members.js';
import type { Opening, WatchedClient } from './watch.js';

type Work<T = unknown> = (handle: Handle) => Promise<T>;

/** Begins a transaction of Prisma around a callback. */
type Begin = <T>(callback: (tx: Tx) => PromiseLike<T>) => Promise<T>;

export class Prisma8Layer extends InjectedLayer<Handle> {
  constructor(private readonly client: WatchedClient) {
    super({ isMysql: false, refusesAfterEnd: true });
    this.source.client = client.root;
    client.joining = {
      joinedSend: () => {
        const handle = this.joined();
        return handle?.sendThrough(linkOf(handle).rootGate.forClient() as never);
      },
      runTransaction: (native, callback, options) => this.runTransaction(native, callback, options),
    };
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
  transaction<T>(work: Work<T>): Promise<T> {
    return this.begin(
      new PooledTransaction(this.client.pool, true),
      (callback) => this.client.root.transaction(callback),
      work,
    );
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
    callback: (tx: Tx) => PromiseLike<unknown>,
    options?: Options,
  ): Promise<unknown> {
    let running: Promise<unknown> | undefined;
    const work: Work = (handle) => (running = Promise.try(callback, this.txOf(handle)));
    // A retry runs as it does without the library. If it takes a lock, the guards reject the writes of that lock.
    const beginOwn: Begin = (given) => native(onlyOnce(given, callback as typeof given), options);
    const own = (): Promise<unknown> =>
      this.runOwn(
        (inside) =>
          this.begin(new PooledTransaction(this.client.pool, false), beginOwn, inside, () => running),
        (handle) => ((linkOf(handle).isolation = handle.session.isolation), work(handle)),
      );
    const outer = this.joined();
    if (outer === undefined) return own();
    linkOf(outer).isolation = outer.session.isolation;
    // A savepoint can't have a `timeout`, because Prisma enforces one by closing the connection.
    const beginNested: Begin = (given) => native(given, { ...options, timeout: null });
    return this.nest(outer, beginNested, this.asSavepoint(outer, work, options?.isolationLevel), own);
  }

  /**
   * Runs work in a new transaction, on a connection from the pool.
   *
   * @param callback - gives the application's callback, if that has the `tx`. If a lock is lost, `work` rejects at once, while the callback
   *   still runs. The transaction is then rolled back, but Prisma learns of that only after the callback. Otherwise Prisma would reject the
   *   callback's next query with an error that doesn't name the lock.
   */
  private async begin<T>(
    pooled: PooledTransaction,
    begin: Begin,
    work: Work<T>,
    callback?: () => Promise<unknown> | undefined,
  ): Promise<T> {
    const aborted = Promise.withResolvers<never>();
    const gated: Work<T> = async (handle) => {
      handle.isGated = true;
      try {
        return await work(handle);
      } catch (error) {
        if (callback !== undefined && linkOf(handle).transaction.failure !== undefined)
          await pooled.abort().then(() => (aborted.reject(error), Promise.allSettled([callback()])));
        throw error;
      } finally {
        handle.isGated = false;
      }
    };
    try {
      return await Promise.race([
        this.open({ connect: () => pooled.connect() }, begin, () => pooled.handle as Handle, gated),
        aborted.promise,
      ]);
    } catch (error) {
      const transaction = pooled.handle && handleRegistry.get(pooled.handle)?.transaction;
      // A middleware's `activityEnded` can throw after the COMMIT.
      if (pooled.isCommitted) await transaction?.end(true);
      // At its `timeout`, Prisma closes the connection, and rejects while the callback still runs. The lock must be kept until that ends.
      else if (transaction?.hasLocks && hasCode(error, 'RUNTIME.TRANSACTION_TIMEOUT'))
        transaction.fail(error as Error);
      throw error;
    }
  }

  /** Runs a transaction of Prisma as a savepoint in `outer`. */
  private nest(outer: Handle, begin: Begin, work: Work, outside: () => Promise<unknown>): Promise<unknown> {
    const parent = activityAround(outer);
    const inside = (inner: Handle, gate: QueryGate<Handle>): Promise<unknown> => {
      const connection = connectionOfSavepoint(this.route(inner, gate));
      return this.open(
        { connect: () => Promise.resolve(connection), parent },
        begin,
        () => inner,
        () => failLate(inner, () => work(inner)),
      );
    };
    return outer.gate.nested({
      tx: outer,
      begin: (on, callback) => on.inSavepoint(callback),
      work: inside,
      outside,
    });
  }

  /** Lets Prisma begin a transaction on the connection of `opening`, and runs the work in it. */
  private open<T>(opening: Opening, begin: Begin, handleOf: () => Handle, work: Work<T>): Promise<T> {
    const start = async (tx: Tx): Promise<T> => {
      const missing = missingTransactionMembers(opening.transaction);
      if (missing.length > 0)
        throw new LockConfigurationError(
          missingMembersText(
            'Prisma',
            missing,
            "So prismaTransactions() can't make its queries join a transaction.",
          ),
        );
      const ofRuntime = opening.transaction as RuntimeTransaction;
      return work(Object.assign(handleOf(), { tx, ofRuntime, activity: ofRuntime.stack.top.activity }));
    };
    // If the application's wrapper of `db.transaction()` retries, the later attempts get the first error again: see `onlyOnce`.
    let running: Promise<T> | undefined;
    return this.client.open(opening, () => begin((tx) => (running ??= start(tx))));
  }
}
