import type { BeginOptions, DataLayer, DataLayerTraits, QueryGate } from '../../contracts/data-layer.js';
import type { DatabaseClient, KnownClient } from '../../contracts/database-client.js';
import { missingMembers } from '../../contracts/private-members.js';
import { warnOfLateBegin } from '../../transactions/failures.js';
import type { Handle } from '../../transactions/handle-gate.js';
import { currentLinkOf } from '../../transactions/layers/layer-link.js';
import { isKnown } from '../clients/clients.js';
import type { HostRecord } from './host-record.js';
import { adapterOf } from './private-members.js';

/** Gives a host the data layer of its client, and warns of what the client's missing private members cost. */
export function useClient(record: HostRecord, client: DatabaseClient): void {
  const routable = isKnown(client) && hasMembers(record, client) ? client : undefined;
  record.layer = new HostLayer(record, client, routable);
  record.routesCopy = routable?.routesCopy === true;
  if (isKnown(client)) record.pool.size = client.poolSize?.(record.fallback);
}

function hasMembers(record: HostRecord, { name, privateMembers }: KnownClient): boolean {
  const missing = missingMembers(record.fallback, privateMembers.route);
  if (missing.length > 0) record.warnOfMissing(name, missing, `${UNSEEN_QUERIES} ${OLD_SNAPSHOT}`);
  else if (privateMembers.isMysql !== undefined)
    record.warnOfMissing(name, missingMembers(record.fallback, [privateMembers.isMysql]), OLD_SNAPSHOT);
  return missing.length === 0;
}

const UNSEEN_QUERIES =
  "The library can't see its queries: await them all, run none beside a nested call, and send no COMMIT inside a lock.";

const OLD_SNAPSHOT =
  'On MySQL and MariaDB, a lock inside your own transaction can read an old snapshot: begin those with READ COMMITTED.';

type Outcome = 'failed' | 'succeeded';

/** The data layer of one transaction host. The application's own transactions come through `patches.ts`, which gives them a frame. */
class HostLayer implements DataLayer {
  readonly traits: DataLayerTraits;
  readonly savepoint: DataLayer['savepoint'];
  readonly discard: DataLayer['discard'];
  /** Per transaction that was begun here and not entered yet: gives the host another `tx`. */
  private readonly setters = new WeakMap<Handle, (tx: unknown) => void>();
  /** Apart, because a correct method may fail before its first query, and must not use up the warning of the others. */
  private readonly hasWarned = { failed: false, succeeded: false };

  /** @param routable - the same client, if the library can see its queries */
  constructor(
    private readonly record: HostRecord,
    private readonly client: DatabaseClient,
    private readonly routable: KnownClient | undefined,
  ) {
    this.savepoint = routable?.nest;
    this.discard = routable?.discard;
    this.traits = {
      isMysql: routable?.isMysql(record.fallback),
      ignoresGivenText: 'sendsGivenText' in client && client.sendsGivenText === false,
      needsOrder: routable?.needsOrder,
      refusesAfterEnd: routable?.sendsAfterEnd !== true,
    };
  }

  /** Asks the host for a new transaction. Its patched adapter takes `wanted` from the record, before the call returns. */
  transaction<T>(work: (tx: Handle) => Promise<T>, options: BeginOptions): Promise<T> {
    const { record } = this;
    let begun: Handle | undefined;
    record.wanted = (tx, setTx) => this.setters.set((begun = tx as Handle), setTx);
    try {
      const ended = record.host.withTransaction('REQUIRES_NEW', this.optionsOf(options), () =>
        work(begun as Handle),
      );
      if (this.routable?.keepsLateBegin !== true) return ended;
      return ended.catch((error: unknown) => {
        if (begun === undefined) warnOfLateBegin(record, error);
        throw error;
      });
    } finally {
      record.wanted = undefined;
    }
  }

  /** Lets the client wait for a connection as long as `waitTime` promises, unless the adapter has a limit of the application. */
  private optionsOf({ isReadCommitted, waitTime }: BeginOptions): object {
    const { waitOption, readCommitted } = this.client;
    const hasLimit =
      waitOption === undefined || adapterOf(this.record.host).defaultTxOptions?.[waitOption] !== undefined;
    return { ...(!hasLimit && { [waitOption]: waitTime }), ...(isReadCommitted && readCommitted) };
  }

  query(sql: string, tx: Handle = this.record.fallback): Promise<unknown> {
    return this.client.query(tx as never, sql);
  }

  /** The host shows a nested call its transaction already. */
  async enter<T>(tx: Handle, method: () => Promise<T>): Promise<T> {
    const { record, setters } = this;
    const link = currentLinkOf(record);
    const setTx = link && setters.get(link.rootHandle);
    if (link === undefined || setTx === undefined) return method();
    setters.delete(link.rootHandle);
    record.noteTx(link);
    setTx(tx);
    let outcome: Outcome = 'failed';
    try {
      const result = await method();
      outcome = 'succeeded';
      return result;
    } finally {
      if (!link.isUsed) this.warnOfNoUse(link.transaction.firstKey, outcome);
    }
  }

  leave<T>(work: () => T): T {
    return this.record.leave(work);
  }

  route(tx: Handle, gate: QueryGate<Handle>): Handle | undefined {
    return this.routable?.route(tx as never, this.record.fallback, gate as never) as Handle | undefined;
  }

  /** Warns once if a method did not use `txHost.tx`: queries on the client itself are outside the transaction. */
  private warnOfNoUse(key: string | undefined, outcome: Outcome): void {
    if (this.hasWarned[outcome]) return;
    this.hasWarned[outcome] = true;
    this.record.warnOnce(
      `A method with transaction: true, on ${key}, did not use txHost.tx. Queries on the client itself are outside ` +
        'the transaction, and are not undone when the lock is lost.' +
        (outcome === 'failed'
          ? ' The method has failed. If it did so before its first query, nothing is wrong.'
          : ''),
    );
  }
}
