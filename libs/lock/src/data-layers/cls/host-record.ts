import type { DatabaseClient, KnownClient, QueryGate } from '../../contracts/database-client.js';
import { missingMembers } from '../../contracts/private-members.js';
import { sharedByCopies } from '../../contracts/shared-by-copies.js';
import { addContext, type ForeignContext } from '../../core/tree/ways-out.js';
import type { SqlFamily } from '../../sql/statements.js';
import type { Handle } from '../../transactions/handle-gate.js';
import type { Link } from '../../transactions/link.js';
import { TransactionSource } from '../../transactions/transaction-source.js';
import type { Transaction } from '../../transactions/transaction.js';
import { isKnown, knownClientOf } from '../clients/clients.js';
import { adapterOf, type Adapter, type TransactionHost } from './private-members.js';

/** What another data layer knows of a host whose transactions are its own. */
export interface HostOwner {
  /** What `tx` is outside a transaction. */
  fallback(): unknown;
  transactionOf(tx: object): Transaction | undefined;
}

/** All that the library remembers of one transaction host. */
export class HostRecord extends TransactionSource implements ForeignContext {
  /** Which parts of the table in `patches.ts` it has got. */
  readonly patched = { context: false, transactions: false };
  /** Set if its adapter is that for TypeORM. */
  owner: HostOwner | undefined;
  /** Undefined if the library can't send a statement through it. */
  client: DatabaseClient | undefined;
  /** Set once `clsTransactions()` uses it. Until then, its queries don't wait in the queue, and it has no fences. */
  isFenced = false;
  /** The link of the transaction that a locked call is asking the host for. */
  wanted: Link | undefined;
  /** The kind of database, once `clsTransactions()` has asked for it. */
  family: SqlFamily | undefined;
  /** What the database has answered about its kind and its default isolation. */
  database: { readonly family: SqlFamily; readonly isolation: unknown } | undefined;
  /** The transaction of each `tx` whose queries pass the gate. */
  readonly transactions = new WeakMap<object, Transaction>();
  /** The adapter's own `wrapWithTransaction`, once that is patched. */
  beginNatively!: Adapter['wrapWithTransaction'];
  private hasRoutingMembers = false;

  constructor(readonly host: TransactionHost) {
    super();
  }

  /** The client itself, outside every transaction. */
  get fallback(): never {
    return adapterOf(this.host).getFallbackInstance();
  }

  /** Its client, if the library can see that client's queries. */
  get routableClient(): KnownClient | undefined {
    return this.hasRoutingMembers && isKnown(this.client) ? this.client : undefined;
  }

  /** Recognises its client, and warns of what the client's missing private members cost. */
  findClient(): void {
    const client = (this.client = knownClientOf(this.fallback));
    if (client === undefined) return;
    const { name, privateMembers } = client;
    this.pool.size = client.poolSize?.(this.fallback);
    const missing = missingMembers(this.fallback, privateMembers.route);
    this.hasRoutingMembers = missing.length === 0;
    if (missing.length > 0) this.warnOfMissing(name, missing, `${UNSEEN_QUERIES} ${OLD_SNAPSHOT}`);
    else this.warnOfMissing(name, missingMembers(this.fallback, [privateMembers.isMysql]), OLD_SNAPSHOT);
  }

  /** The `tx` whose queries pass the gate. Undefined if the client doesn't allow that. */
  route(tx: unknown, gate: QueryGate<Handle>): unknown {
    return this.routableClient?.route(tx as never, this.fallback, gate as never);
  }

  /** Whether the running code must not get this `tx` any more, because it was committed. Without a lock, that is the host's matter. */
  isCommitted(tx: object): boolean {
    const transaction = this.transactions.get(tx) ?? this.owner?.transactionOf(tx);
    return transaction?.isCommitted === true && transaction.hasRules();
  }

  /** Runs work in a transaction of the client that neither the host nor the library knows of. */
  inPlainTransaction<T>(work: (tx: Handle) => Promise<T>): Promise<T> {
    const adapter = adapterOf(this.host);
    let begun: unknown;
    return this.beginNatively(
      { ...adapter.defaultTxOptions },
      () => work(begun as Handle),
      (tx) => (begun = tx),
    ) as Promise<T>;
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

const UNSEEN_QUERIES =
  "The library can't see its queries: await them all, run none beside a nested call, and send no COMMIT inside a lock.";

const OLD_SNAPSHOT =
  'On MySQL and MariaDB, a lock inside your own transaction can read an old snapshot: begin those with READ COMMITTED.';

const records = sharedByCopies('hosts', () => new WeakMap<TransactionHost, HostRecord>());

export function recordOf(host: TransactionHost): HostRecord {
  let record = records.get(host);
  if (record === undefined) records.set(host, (record = addContext(new HostRecord(host))));
  return record;
}
