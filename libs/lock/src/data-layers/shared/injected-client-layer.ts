/**
 * The shared base of the Prisma and Drizzle integrations. Each wraps the database client that the application injects. For every query and
 * transaction on that client, it decides whether that **joins** the transaction around the running code, and so runs inside it:
 *
 * | the running code is                                   | a query on the client  | a transaction of the client |
 * | ----------------------------------------------------- | ---------------------- | --------------------------- |
 * | in a call with `transaction: true`                    | joins                  | is a savepoint              |
 * | in the application's transaction, once it has a lock  | joins                  | is a savepoint              |
 * | anywhere else                                         | is left alone          | is the client's own         |
 *
 * With both clients, code runs inside a transaction only through a callback. So the library's own async context always tells which
 * transaction is around the running code. `injected-client-discovery.ts` finds the clients.
 */
import type { BeginOptions, DataLayer, DataLayerTraits } from '../../contracts/data-layer.js';
import type { Frame } from '../../core/call-tree/frames.js';
import { addContext, type AmbientContext } from '../../core/context/ambient-contexts.js';
import { handleRegistry } from '../../transactions/handle-registry.js';
import { refuseStricterIsolation } from '../../transactions/guards/isolation-levels.js';
import { isLayerLink, LayerLink } from '../../transactions/layers/layer-link.js';
import { handleOfCall, sourceOf } from '../../transactions/layers/layer-observer.js';
import type { LayerSource } from '../../transactions/layers/layer-source.js';
import { levelAround, type Transaction } from '../../transactions/state/transaction.js';

export abstract class InjectedLayer<Tx extends object> implements DataLayer<Tx> {
  protected readonly source: LayerSource;
  /**
   * A hook for `outsideLocks()`. If the callback returns a query that is sent only when awaited, the hook starts it outside the
   * transaction. `addContext` holds hooks weakly, so this field protects the hook from garbage collection.
   */
  readonly context: AmbientContext = addContext({ leave: (work, from) => this.startIfLazy(work(), from) });

  /**
   * Sets up the state that the Prisma and Drizzle integrations share.
   *
   * @param defaultIsolation - the isolation level that the client uses for a transaction whose options name none
   */
  constructor(
    readonly traits: DataLayerTraits,
    private readonly defaultIsolation?: string,
  ) {
    this.source = sourceOf(this);
    this.source.tracksHandles = true;
    this.source.marksScopes = true;
  }

  abstract transaction<T>(work: (tx: Tx) => Promise<T>, options: BeginOptions): Promise<T>;

  abstract query(sql: string, tx?: Tx): Promise<unknown>;

  /** Whether this is a query that the client sends only when it is awaited. */
  protected abstract isLazyQuery(value: object): value is PromiseLike<unknown>;

  enter<T>(_tx: Tx, method: () => Promise<T>): Promise<T> {
    return method();
  }

  /** Returns the `tx` that the application's `onBegin` gets for a transaction that the library has begun. */
  txOf(handle: Tx): object {
    return handle;
  }

  /**
   * Lets `work` run outside the ORM's own async context. The integrations for Prisma and Drizzle use no such context, so it just runs
   * `work`.
   */
  leave<T>(work: () => T): T {
    return work();
  }

  /**
   * Starts the query that an `outsideLocks()` callback returns, if that query is lazy: sent only when it is awaited. The `await` comes
   * after `outsideLocks()` has returned, so the query would otherwise run in the very transaction that it was meant to leave.
   */
  private startIfLazy<T>(result: T, from: Frame | undefined): T {
    if (levelAround(this.source, from) === undefined) return result;
    const isLazy = typeof result === 'object' && result !== null && this.isLazyQuery(result);
    return isLazy ? started(result) : result;
  }

  /**
   * Returns the `tx` that a query on the injected client must use right now, such as that of the enclosing locked call. Undefined means
   * that the query runs as it would without the library.
   *
   * Inside a savepoint, this still returns the outermost `tx`. The savepoint is chosen later, when the query is sent.
   */
  protected joined(): Tx | undefined {
    const transaction = levelAround(this.source)?.transaction;
    if (transaction?.hasLateWorkRules() !== true) return undefined;
    return (transaction.hasLocks ? layerLinkOf(transaction).tx : handleOfCall(this.source)) as Tx | undefined;
  }

  /** Runs a transaction that the application begins. Locks that are taken inside the transaction last until the transaction ends. */
  protected runOwn<T>(
    begin: (callback: (tx: Tx) => Promise<T>) => Promise<T>,
    work: (tx: Tx) => Promise<T>,
    isolation = this.defaultIsolation,
  ): Promise<T> {
    const link = new LayerLink(this.source, { isolation });
    return link.transaction.ending.runInCallback<T, [Tx]>(
      (callback) => begin((tx) => callback(link.receive(tx) as Tx)),
      work,
    );
  }

  /**
   * Prepares the callback of a transaction that the application begins inside `outer`, and that therefore runs as a savepoint. Database
   * settings that the callback makes, such as a tenant, end with the savepoint, as they would with a separate transaction.
   *
   * @throws {LockConfigurationError} the transaction requests a stricter isolation level than `outer` has.
   */
  protected asSavepoint<T>(
    outer: Tx,
    work: (tx: Tx) => Promise<T>,
    isolation: string | undefined,
  ): (tx: Tx) => Promise<T> {
    const link = linkOf(outer);
    const { defaultIsolation, traits } = this;
    // Finds the two isolation levels to compare:
    // - `actual` is the level of the enclosing transaction. If that names none, the client's default applies. On MySQL and MariaDB it
    //   doesn't, because there a locked call overrides the default.
    // - `wanted` is the level that the nested transaction requests. If that names none, the client's default is used only if it is
    //   SERIALIZABLE. A default of REPEATABLE READ is ignored, because that is just the usual level of MySQL and MariaDB.
    const actual = link.isolation ?? (traits.isMysql === true ? undefined : defaultIsolation);
    const wanted = isolation ?? (/serializable/i.test(defaultIsolation ?? '') ? defaultIsolation : undefined);
    // If the requested isolation level came from the client's default, the error names the option that sets it. That is always Prisma's
    // option, because Drizzle has no such default.
    const option = isolation === undefined ? "Prisma's transactionOptions" : undefined;
    if (link.transaction.isOpen) refuseStricterIsolation(wanted, actual, option);
    return (tx) => {
      const savepoint = handleRegistry.get(tx)?.savepoint;
      if (savepoint !== undefined) savepoint.ownsSettings = true;
      return work(tx);
    };
  }
}

/**
 * Starts a query that would otherwise be sent only when it is awaited. Returns an object that behaves like the query builder, and resolves
 * to the query's result. The query starts in the next microtask, so a `.where()` that is chained on at once still takes effect.
 */
function started<Query extends PromiseLike<unknown>>(query: Query): Query {
  const response = Promise.resolve(query);
  return Object.create(query, {
    then: { value: response.then.bind(response) },
    catch: { value: response.catch.bind(response) },
    finally: { value: response.finally.bind(response) },
    execute: { value: () => response },
  }) as Query;
}

/**
 * Returns the library's wrapper (`LayerLink`) of a Prisma or Drizzle transaction, through which the library sends SQL in that transaction.
 *
 * @param tx - the client's object for the transaction. The library must already have wrapped it with `route()`.
 */
export function linkOf(tx: object): LayerLink {
  return layerLinkOf(handleRegistry.get(tx)?.transaction);
}

function layerLinkOf(transaction: Transaction | undefined): LayerLink {
  const link = transaction?.link;
  if (isLayerLink(link)) return link;
  throw new Error(
    'nestjs-distributed-lock has met a transaction that its data layer has not begun. Please report this bug.',
  );
}
