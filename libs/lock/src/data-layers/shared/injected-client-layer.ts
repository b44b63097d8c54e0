/**
 * What the data layers of Prisma and Drizzle share. Each wraps the one client that the application injects, and checks at every query
 * and transaction whether the running code **joins** a transaction:
 *
 * | the running code is                                   | a query on the client  | a transaction of the client |
 * | ----------------------------------------------------- | ---------------------- | --------------------------- |
 * | in a call with `transaction: true`                    | joins                  | is a savepoint              |
 * | in the application's transaction, once it has a lock  | joins                  | is a savepoint              |
 * | anywhere else                                         | is left alone          | is the client's own         |
 *
 * Both clients have only transactions around a callback. So the library's own async context always tells which transaction the running code
 * is inside. `injected-client-discovery.ts` finds the clients.
 */
import type { BeginOptions, DataLayer, DataLayerTraits } from '../../contracts/data-layer.js';
import type { Frame } from '../../core/call-tree/frames.js';
import { addContext } from '../../core/context/ambient-contexts.js';
import { type AmbientContext } from '../../core/context/ambient-contexts.js';
import { handleRegistry } from '../../transactions/handle-registry.js';
import { refuseStricterIsolation } from '../../transactions/guards/isolation-levels.js';
import { isLayerLink, LayerLink } from '../../transactions/layers/layer-link.js';
import { handleOfCall, sourceOf } from '../../transactions/layers/layer-observer.js';
import type { LayerSource } from '../../transactions/layers/layer-source.js';
import { levelAround, type Transaction } from '../../transactions/state/transaction.js';

export abstract class InjectedLayer<Tx extends object> implements DataLayer<Tx> {
  protected readonly source: LayerSource;
  /**
   * A hook that sees each result of `outsideLocks()`, and starts a lazy query outside the transaction. This field keeps the hook alive,
   * because `addContext` holds it only weakly.
   */
  readonly context: AmbientContext = addContext({ leave: (work, from) => this.startIfLazy(work(), from) });

  /** @param defaultIsolation - the isolation level that the client uses for a transaction whose options name none */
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

  /** Only runs the work, because this data layer keeps no async context of its own that the work would have to leave. */
  leave<T>(work: () => T): T {
    return work();
  }

  /**
   * Starts a lazy query that `outsideLocks()` returns inside a transaction. Otherwise the query would be sent only where it is awaited, and
   * would run in that transaction after all.
   */
  private startIfLazy<T>(result: T, from: Frame | undefined): T {
    if (levelAround(this.source, from) === undefined) return result;
    const isLazy = typeof result === 'object' && result !== null && this.isLazyQuery(result);
    return isLazy ? started(result) : result;
  }

  /**
   * Returns the client's object for the transaction in which a query on the injected client must run, or undefined if the query is left
   * alone. It is always the object of the whole transaction: the query gate later finds the savepoint of the running code.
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
    const link = new LayerLink(this.source, undefined, isolation);
    return link.transaction.ending.runInCallback<T, [Tx]>(
      (callback) => begin((tx) => callback(link.receive(tx) as Tx)),
      work,
    );
  }

  /**
   * Wraps the callback of an application's transaction that the library turns into a savepoint in `outer`. Settings made in the savepoint,
   * such as a tenant, end with the savepoint, as they would with a separate transaction.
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
    // On MySQL and MariaDB, a locked call overrides the client's default isolation level, so the default says nothing about `outer` there.
    // Only a default of SERIALIZABLE counts as a request, because REPEATABLE READ is the default of those servers anyway.
    const actual = link.isolation ?? (traits.isMysql === true ? undefined : defaultIsolation);
    const wanted = isolation ?? (/serializable/i.test(defaultIsolation ?? '') ? defaultIsolation : undefined);
    // The error can name Prisma's option, because only Prisma has a default isolation level per client.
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
 * Starts a lazy query in the next microtask. The result inherits from the query builder, so a `.where()` that follows at once still takes
 * effect.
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
 * Returns the library's object that sends the SQL of a transaction.
 *
 * @param tx - the client's object for the transaction. It must have been given to the data layer's `route()`.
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
