/**
 * The replacements for the methods of a `TransactionHost`, which let the library see the host's transactions. `patches.ts` installs them,
 * and says why each is needed.
 */
import { isPromise } from 'node:util/types';
import type { ClientGate } from '../../contracts/internal/database-client.js';
import { hasUntrackedSavepoint, type Handle } from '../../transactions/handle-gate.js';
import { refuseStricterIsolation } from '../../transactions/guards/isolation-levels.js';
import { currentLinkOf, LayerLink } from '../../transactions/layers/layer-link.js';
import type { ObservedTransaction } from '../../transactions/layers/observed-transaction.js';
import type { Level } from '../../transactions/state/transaction-level.js';
import { internalFrame, runAsInternal } from '../../transactions/state/internal-statement-context.js';
import { textOf } from '../../transactions/query-gate.js';
import type { HostRecord } from './host-state.js';
import {
  adapterOf,
  type Adapter,
  type TransactionArguments,
  type TransactionHost,
} from './private-members.js';

export type Begin = Adapter['wrapWithTransaction'];

/** Runs a transaction of a host that `clsTransactions()` uses. Its commit waits for the work that has begun in it. */
export function runFenceable(
  record: HostRecord,
  native: Begin,
  ...[options, work, setTx]: Parameters<Begin>
): Promise<unknown> {
  const { wanted } = record;
  record.wanted = undefined;
  if (wanted !== undefined) {
    return native(options, work, (tx) => {
      setTx(tx);
      wanted(tx, setTx);
    });
  }
  const link = new LayerLink(record, undefined, options?.isolationLevel);
  const receive = (tx: unknown): void => {
    setTx(link.receive(tx as Handle));
    record.recordTx(link);
  };
  return link.transaction.ending.runInCallback((body) => native(options, () => body(), receive), work);
}

/**
 * Runs a transaction of any other host, and only records its begin and end. Its adapter may be for any store. Some run the work
 * again after a conflict, and some need it to be synchronous.
 *
 * @param claim - see `claimNextTransaction`
 */
export function runObserved(
  record: HostRecord,
  claim: (tx: unknown) => ObservedTransaction | undefined,
  native: Begin,
  ...[options, work, setTx]: Parameters<Begin>
): Promise<unknown> {
  let tx: unknown;
  let attempt: LayerLink | undefined;
  let guardedTx: unknown;
  let watched: ObservedTransaction | undefined;
  const receive = (begun: unknown): void => {
    watched = claim(begun);
    tx = begun;
    guardedTx = guardReads(record, begun, () => attempt);
    setTx(guardedTx ?? begun);
  };
  const run = (): Promise<unknown> => {
    void attempt?.transaction.end(false);
    attempt = new LayerLink(record, undefined, options?.isolationLevel);
    attempt.receive(tx as Handle);
    // Only its client's statements show whether the database has stored it.
    if (watched !== undefined) {
      watched.transaction = attempt.transaction;
      attempt.rawLevels = watched.rawLevels;
    }
    attempt.showsReads = guardedTx !== undefined;
    const running = attempt.transaction.enter(work);
    return isPromise(running) ? attempt.transaction.complete(() => running) : running;
  };
  const end = async (outcome: Promise<unknown>): Promise<unknown> => {
    const [{ status }] = await Promise.allSettled([outcome]);
    await (watched ?? attempt?.transaction)?.end(status === 'fulfilled');
    return outcome;
  };
  try {
    const outcome = native(options, run, receive);
    const ended = end(outcome);
    if (isPromise(outcome)) return ended;
    // The caller gets the error from the thenable itself, such as that of Knex.
    ended.catch(() => undefined);
    return outcome;
  } catch (error) {
    void attempt?.transaction.end(false);
    throw error;
  }
}

/** On MariaDB and MySQL, returns a `tx` whose reads pass the snapshot of the running attempt. They wait in no queue. */
function guardReads(record: HostRecord, tx: unknown, attempt: () => LayerLink | undefined): unknown {
  if (tx === undefined || record.layer?.traits?.isMysql !== true) return undefined;
  const gateNow = (): LayerLink['gate'] | undefined =>
    internalFrame() === undefined ? attempt()?.gate : undefined;
  const gate: ClientGate<Handle> = {
    query: async (statement, inside) => gateNow()?.sendNow(statement, inside) ?? inside(textOf(statement)),
    admit: async (sql) => gateNow()?.admit(sql) ?? sql,
    refuseIfEnding: () => undefined,
    beforeCommit: () => Promise.resolve(),
    ofNewHandle: () => gate,
    nested: async ({ tx, begin, work }) => (await begin(tx, (inner) => work(inner, gate))) as never,
  };
  return record.layer.route?.(tx as Handle, gate);
}

/** Runs a `@Transactional()` method or a call of `withTransaction()`, on the record's host or a copy of it. */
export function runWithTransaction<T>(
  record: HostRecord,
  host: TransactionHost,
  native: TransactionHost['withTransaction'],
  request: TransactionArguments<T>,
): Promise<T> {
  const link = currentLinkOf(record);
  const natively = (): Promise<T> => native(...request);
  const propagation = typeof request[0] === 'string' ? request[0] : 'REQUIRED';
  if (link === undefined || (propagation !== 'REQUIRED' && propagation !== 'NESTED')) return natively();
  const { transaction } = link;
  if (transaction.isEnding) return transaction.decided().then(() => host.withTransaction<T>(...request));
  if (transaction.refusesWrites()) return Promise.reject(transaction.refusal());
  // In a transactional call, REQUIRED is a savepoint too: without the lock, it would be a transaction of its own.
  const isJoining = propagation === 'REQUIRED' && transaction.frame?.joinsAllQueries !== true;
  if (isJoining || !record.isFenced) return natively();
  const work = request.findLast((each) => typeof each === 'function') as () => Promise<T>;
  try {
    if (transaction.frame?.joinsAllQueries === true) checkIsolation(host, link, request);
  } catch (error) {
    return Promise.reject(error);
  }
  if (link.begunBy === 'lock' && optionsIn(request)?.timeout !== undefined) record.warnOnce(IGNORED_TIMEOUT);
  const canNest = link.isRouted && typeof adapterOf(host).wrapWithNestedTransaction === 'function';
  const tx = runAsInternal((): Handle => record.host.tx);
  // Knex would make it wait for that savepoint, whose code may await it.
  const wouldWait = transaction.isUnderLock && hasUntrackedSavepoint(tx);
  if (propagation === 'REQUIRED' || !canNest || wouldWait)
    return transaction.inSavepoint(() => host.cls.run({ ifNested: 'inherit' }, work), natively);
  const options = request.slice(0, request.indexOf(work));
  return link.rootGate.nested({
    tx,
    // The adapter gets its handle from the host, and gives the host the new one.
    begin: (_tx, callback) =>
      native(...options, () => {
        record.transactions.set(record.host.tx, transaction);
        return callback(undefined as never);
      }),
    work: (_inner, gate) => {
      // Prisma's adapter passes the outer `tx` on, so the savepoint gets a copy of its own.
      if (record.routesCopy)
        record.nestedTxs.set(transaction.level, record.layer?.route?.(link.rootHandle, gate));
      return work();
    },
    outside: natively,
  });
}

const IGNORED_TIMEOUT =
  'The timeout of a @Transactional() inside a method with transaction: true is ignored, because the lock has begun the transaction ' +
  "already, with the adapter's default. Write @Transactional({ timeout }) above @DistributedLock(): the wait for the lock then counts " +
  "towards the timeout. Or raise the timeout in the adapter's defaultTxOptions.";

function optionsIn(request: readonly unknown[]): Parameters<Begin>[0] | null {
  return request.find((each) => typeof each === 'object');
}

/** The adapters ignore the level of a savepoint. Without the lock, this one would have been a transaction with that level. */
function checkIsolation(host: TransactionHost, link: LayerLink, request: readonly unknown[]): void {
  const given = optionsIn(request);
  const byDefault = adapterOf(host).defaultTxOptions?.['isolationLevel'];
  // On MySQL and MariaDB, a locked call overrides the adapter's default.
  const isOverridden = link.begunBy === 'lock' && link.lockedFamily === 'mysql';
  const isDefaultWanted = /serializable/i.test(JSON.stringify(byDefault ?? ''));
  refuseStricterIsolation(
    given?.isolationLevel ?? (isDefaultWanted ? byDefault : undefined),
    link.isolation ?? (isOverridden ? undefined : byDefault),
    given?.isolationLevel === undefined ? "the adapter's defaultTxOptions" : undefined,
  );
}

/**
 * The replacement for the getter `txHost.tx`.
 *
 * @param native - reads the host's original `tx`
 */
export function currentTx(record: HostRecord, host: TransactionHost, native: () => object): unknown {
  const link = currentLinkOf(record);
  link?.noteUse();
  if (link?.isRouted === true && link.transaction.refusesWrites()) return link.tx;
  const tx = native();
  if (record.isCommitted(tx)) {
    const owner = adapterOf(host) === adapterOf(record.host) ? record.owner : undefined;
    return owner?.fallback() ?? adapterOf(host).getFallbackInstance();
  }
  return tx === link?.tx && record.routesCopy ? nestedTxOf(record, link) : tx;
}

function nestedTxOf({ nestedTxs }: HostRecord, { transaction, tx }: LayerLink): unknown {
  let level: Level | undefined = transaction.level.effective;
  while (level !== undefined && !nestedTxs.has(level)) level = level.parent;
  return level === undefined ? tx : nestedTxs.get(level);
}
