/** The state that the library keeps for each `TransactionHost`. The patches of a host and its data layer share that state. */
import { processGlobal } from '../../utils/process-global.js';
import { addContext, type AmbientContext } from '../../core/context/ambient-contexts.js';
import type { LayerLink } from '../../transactions/layers/layer-link.js';
import { LayerSource } from '../../transactions/layers/layer-source.js';
import type { Level } from '../../transactions/state/transaction-level.js';
import { PLAIN_WORDING } from '../../transactions/state/transaction-source.js';
import type { Transaction } from '../../transactions/state/transaction.js';
import { adapterOf, type TransactionHost } from './private-members.js';

/**
 * The library's TypeORM integration, as the patches of a `TransactionHost` see it. If the host has the adapter for TypeORM, that
 * integration tracks the host's transactions, so the patches ask it which transaction a `tx` belongs to.
 */
export interface HostOwner {
  /** Returns the value that `txHost.tx` has outside a transaction. */
  fallback(): unknown;
  transactionOf(tx: object): Transaction | undefined;
}

/** The state that the library keeps for one `TransactionHost` of `@nestjs-cls/transactional`. */
export class HostRecord extends LayerSource implements AmbientContext {
  override wording = {
    ...PLAIN_WORDING,
    handle: 'the tx of that transaction, such as txHost.tx',
    joining: 'txHost.tx, not the client itself',
  };
  /**
   * Whether `patchContext` and `patchTransactions` (in `patches.ts`) have been applied to this `TransactionHost`, so that each runs once.
   */
  readonly patched = { context: false, transactions: false };
  /** TypeORM's data layer, which manages the host's transactions. It is set only if the host has the adapter for TypeORM. */
  owner: HostOwner | undefined;
  /**
   * A callback through which the library receives the new `tx` when it begins a locked call's transaction, because `withTransaction()`
   * doesn't pass the `tx` on. The callback also gets the function that sets `txHost.tx`. The field is undefined at all other times.
   */
  wanted: ((tx: unknown, setTx: (tx: unknown) => void) => void) | undefined;
  /** Maps each `tx` whose queries the library intercepts to the library's state of that transaction. */
  readonly transactions = new WeakMap<object, Transaction>();
  /**
   * True if the application gets a proxy of the `tx`, through which the library intercepts queries, as with Prisma. Each savepoint can then
   * get a proxy of its own, even if the ORM creates no new `tx` for a savepoint.
   */
  routesCopy = false;
  /**
   * For each savepoint, the proxy of the `tx` that `txHost.tx` returns inside it. The proxy lets the library tell the savepoint's queries
   * from others. It is used only if {@link routesCopy} is true, as for Prisma.
   */
  readonly nestedTxs = new WeakMap<Level, unknown>();
  /**
   * A hook that notices when a lock is taken inside a transaction of this `TransactionHost`. `refuseLocksInside` sets it if the host can't
   * be patched. The field only protects the hook from garbage collection, because `addContext` holds hooks weakly.
   */
  unseen: AmbientContext | undefined;

  constructor(readonly host: TransactionHost) {
    super();
  }

  /** The database client itself, which `txHost.tx` returns outside a transaction. */
  get fallback(): never {
    return adapterOf(this.host).getFallbackInstance();
  }

  override get isSuspended(): boolean {
    return !this.host.isTransactionActive();
  }

  /**
   * Remembers which transaction a `tx` belongs to. This is skipped if the library doesn't intercept the queries of that `tx`. Call this
   * before the application gets the `tx`.
   */
  recordTx({ isRouted, tx, transaction }: LayerLink): void {
    if (isRouted) this.transactions.set(tx, transaction);
  }

  /**
   * Whether the transaction of this `tx` was committed, so that `txHost.tx` must no longer return it. Always false for a transaction that
   * involves no lock, so that the `TransactionHost` behaves there as it does without the library.
   */
  isCommitted(tx: object): boolean {
    const transaction = this.transactions.get(tx) ?? this.owner?.transactionOf(tx);
    return transaction?.isCommitted === true && transaction.hasLateWorkRules();
  }

  leave<T>(work: () => T): T {
    if (!this.host.isTransactionActive()) return work();
    let result: T | undefined;
    // `withoutTransaction()` calls its callback synchronously, so `result` is set before the `return` below.
    void this.host.withoutTransaction(() => {
      result = work();
      return Promise.resolve();
    });
    return result as T;
  }
}

const records = processGlobal('hosts', () => new WeakMap<TransactionHost, HostRecord>());

export function recordOf(host: TransactionHost): HostRecord {
  return records.getOrInsertComputed(host, () => addContext(new HostRecord(host)));
}
