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

/** With the adapter for TypeORM, TypeORM's data layer manages the host's transactions. This is what that layer tells the host's patches. */
export interface HostOwner {
  /** What `tx` is outside a transaction. */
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
  /** Which parts of the table in `patches.ts` it has got. */
  readonly patched = { context: false, transactions: false };
  /** Set if its adapter is that for TypeORM. */
  owner: HostOwner | undefined;
  /** Set while the host's layer makes the host begin a transaction. It gets the `tx` that the adapter begins, and the host's setter. */
  wanted: ((tx: unknown, setTx: (tx: unknown) => void) => void) | undefined;
  /** The transaction of each `tx` whose queries pass the gate. */
  readonly transactions = new WeakMap<object, Transaction>();
  /** Whether its client's `route` returns a new `tx`. Then a savepoint for which the adapter makes none can get one. */
  routesCopy = false;
  /** Those copies. */
  readonly nestedTxs = new WeakMap<Level, unknown>();
  /** Set by `refuseLocksInside`, and works only while it has this reference. */
  unseen: AmbientContext | undefined;

  constructor(readonly host: TransactionHost) {
    super();
  }

  /** The client itself, outside every transaction. */
  get fallback(): never {
    return adapterOf(this.host).getFallbackInstance();
  }

  override get isSuspended(): boolean {
    return !this.host.isTransactionActive();
  }

  /** The application is about to get the `tx` of this link. */
  recordTx({ isRouted, tx, transaction }: LayerLink): void {
    if (isRouted) this.transactions.set(tx, transaction);
  }

  /** Whether the running code must not get this `tx` any more, because it was committed. Without a lock, that is the host's matter. */
  isCommitted(tx: object): boolean {
    const transaction = this.transactions.get(tx) ?? this.owner?.transactionOf(tx);
    return transaction?.isCommitted === true && transaction.hasLateWorkRules();
  }

  leave<T>(work: () => T): T {
    if (!this.host.isTransactionActive()) return work();
    let result: T | undefined;
    // The host calls the function at once.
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
