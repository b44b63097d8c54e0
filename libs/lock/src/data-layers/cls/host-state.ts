/** The state that the library keeps for each `TransactionHost`. The patches of a host and its data layer share that state. */
import { processGlobal } from '../../utils/process-global.js';
import { addContext } from '../../core/context/ambient-contexts.js';
import { type AmbientContext } from '../../core/context/ambient-contexts.js';
import type { LayerLink } from '../../transactions/layers/layer-link.js';
import { LayerSource } from '../../transactions/layers/layer-source.js';
import type { Level } from '../../transactions/state/transaction-level.js';
import { PLAIN_WORDING } from '../../transactions/state/transaction-source.js';
import type { Transaction } from '../../transactions/state/transaction.js';
import { adapterOf, type TransactionHost } from './private-members.js';

/**
 * What the patches of a `TransactionHost` need from TypeORM's data layer. If the host has the adapter for TypeORM, that data layer manages
 * the host's transactions.
 */
export interface HostOwner {
  /** Returns the value that `txHost.tx` has outside a transaction. */
  fallback(): unknown;
  transactionOf(tx: object): Transaction | undefined;
}

/** All that the library remembers of one transaction host. */
export class HostRecord extends LayerSource implements AmbientContext {
  override wording = {
    ...PLAIN_WORDING,
    handle: 'the tx of that transaction, such as txHost.tx',
    joining: 'txHost.tx, not the client itself',
  };
  /** Which of the two groups of patches in `patches.ts` have been applied to the host. */
  readonly patched = { context: false, transactions: false };
  /** TypeORM's data layer, which manages the host's transactions. It is set only if the host has the adapter for TypeORM. */
  owner: HostOwner | undefined;
  /**
   * A callback that is set only while the data layer makes the host begin a locked call's transaction. It gets the new `tx`, and the
   * function that sets `txHost.tx`.
   */
  wanted: ((tx: unknown, setTx: (tx: unknown) => void) => void) | undefined;
  /** Maps each `tx` whose queries the library intercepts to the library's state of that transaction. */
  readonly transactions = new WeakMap<object, Transaction>();
  /**
   * Whether the library intercepts queries by giving the application a proxy of the `tx`, as it does for Prisma. If so, each savepoint can
   * get its own proxy, even if the adapter creates no new `tx` for savepoints.
   */
  routesCopy = false;
  /** The copy of the `tx` that `txHost.tx` returns inside each savepoint. It is filled only if {@link routesCopy} is true. */
  readonly nestedTxs = new WeakMap<Level, unknown>();
  /**
   * A hook that detects a lock that is taken inside a transaction of this host. It is set only if the host can't be patched: see
   * `refuseLocksInside`. `addContext` holds hooks weakly, so this field protects the hook from garbage collection.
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
   * If the library intercepts the queries of a `tx`, remembers which transaction that `tx` belongs to. Call this before the application
   * gets the `tx`.
   */
  recordTx({ isRouted, tx, transaction }: LayerLink): void {
    if (isRouted) this.transactions.set(tx, transaction);
  }

  /**
   * Whether `txHost.tx` must stop returning this `tx`, because its transaction was committed. If no lock is involved, this is false, so the
   * host behaves as it does without the library.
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
