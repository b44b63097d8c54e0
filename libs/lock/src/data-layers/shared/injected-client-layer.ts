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
 * Both clients have only transactions around a callback. So each transaction has a frame, and the tree of calls alone tells where
 * code is. `injected-client-discovery.ts` finds the clients.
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
  /** Gets the results of `outsideLocks()`. It works only while it has this reference. */
  readonly context: AmbientContext = addContext({ leave: (work, from) => this.startIfLazy(work(), from) });

  /** @param defaultIsolation - the level that the client gives a transaction which names none */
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

  /** What the application knows as the `tx` of a transaction that the library has begun. */
  txOf(handle: Tx): object {
    return handle;
  }

  /** The layer has no async context of its own. */
  leave<T>(work: () => T): T {
    return work();
  }

  /** A lazy query that has left a transaction would join that transaction again where it is awaited. */
  private startIfLazy<T>(result: T, from: Frame | undefined): T {
    if (levelAround(this.source, from) === undefined) return result;
    const isLazy = typeof result === 'object' && result !== null && this.isLazyQuery(result);
    return isLazy ? started(result) : result;
  }

  /** The handle of the transaction that the running code joins. Its gate finds the savepoint of that code. */
  protected joined(): Tx | undefined {
    const transaction = levelAround(this.source)?.transaction;
    if (transaction?.hasLateWorkRules() !== true) return undefined;
    return (transaction.hasLocks ? layerLinkOf(transaction).tx : handleOfCall(this.source)) as Tx | undefined;
  }

  /** Runs a transaction of the application. The locks that are taken inside it last until its end. */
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
   * Prepares the work of a transaction that becomes a savepoint in `outer`. It has none of the settings of other such transactions.
   *
   * @throws {LockConfigurationError} it wants a stricter isolation level than `outer` has.
   */
  protected asSavepoint<T>(
    outer: Tx,
    work: (tx: Tx) => Promise<T>,
    isolation: string | undefined,
  ): (tx: Tx) => Promise<T> {
    const link = linkOf(outer);
    const { defaultIsolation, traits } = this;
    // On MySQL and MariaDB, a locked call overrides the client's default. REPEATABLE READ is the default of those servers anyway.
    const actual = link.isolation ?? (traits.isMysql === true ? undefined : defaultIsolation);
    const wanted = isolation ?? (/serializable/i.test(defaultIsolation ?? '') ? defaultIsolation : undefined);
    // Only Prisma has a default level.
    const option = isolation === undefined ? "Prisma's transactionOptions" : undefined;
    if (link.transaction.isOpen) refuseStricterIsolation(wanted, actual, option);
    return (tx) => {
      const savepoint = handleRegistry.get(tx)?.savepoint;
      if (savepoint !== undefined) savepoint.ownsSettings = true;
      return work(tx);
    };
  }
}

/** Sends a query in the next microtask. The result still is that query, so a `.where()` that follows at once takes effect. */
function started<Query extends PromiseLike<unknown>>(query: Query): Query {
  const response = Promise.resolve(query);
  return Object.create(query, {
    then: { value: response.then.bind(response) },
    catch: { value: response.catch.bind(response) },
    finally: { value: response.finally.bind(response) },
    execute: { value: () => response },
  }) as Query;
}

/** @param tx - a handle that the layer has routed */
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
