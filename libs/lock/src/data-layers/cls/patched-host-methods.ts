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

/**
 * Runs a transaction of a `TransactionHost` that `clsTransactions()` uses. The commit waits for the work that has begun in the transaction.
 */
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
 * Runs a transaction of a `TransactionHost` that `clsTransactions()` doesn't use, and only records the transaction's begin and end. The
 * host's adapter may be for any kind of database. Some adapters run the callback again after a conflict, and some need a synchronous
 * callback to stay synchronous.
 *
 * @param claim - takes the transaction over from the tracker of the database client, which sees it too: see `claimNextTransaction`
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
    // The tracker of the database client ends this transaction, because only the client's statements show whether the database has
    // committed it.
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
    // The adapter has returned a thenable, as with Knex, and the caller gets any error from that. So `ended` must not report the error
    // again as an unhandled rejection.
    ended.catch(() => undefined);
    return outcome;
  } catch (error) {
    void attempt?.transaction.end(false);
    throw error;
  }
}

/**
 * On MariaDB and MySQL, returns a `tx` whose reads are checked for a snapshot that is older than a lock. The queries are not queued.
 *
 * @param attempt - returns the current attempt of the transaction, because an adapter may run the callback again
 */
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

/** Runs a `@Transactional()` method or a call of `withTransaction()`. `host` is the patched `TransactionHost`, or a copy of it. */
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
  // REQUIRED normally just uses the open transaction. In a call with `transaction: true`, it gets a savepoint, because without the lock it
  // would be a transaction of its own, whose writes are undone if it throws.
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
  // If the application has a manual savepoint open, Knex would delay a new savepoint until that one ends, which may deadlock: the
  // application may await this method first. So the library makes the savepoint itself then.
  const wouldWait = transaction.isUnderLock && hasUntrackedSavepoint(tx);
  if (propagation === 'REQUIRED' || !canNest || wouldWait)
    return transaction.inSavepoint(() => host.cls.run({ ifNested: 'inherit' }, work), natively);
  const options = request.slice(0, request.indexOf(work));
  return link.rootGate.nested({
    tx,
    // The arguments of `begin` are unused, because the adapter reads the outer `tx` from the host, and stores the savepoint's `tx` there.
    begin: (_tx, callback) =>
      native(...options, () => {
        record.transactions.set(record.host.tx, transaction);
        return callback(undefined as never);
      }),
    work: (_inner, gate) => {
      // Prisma's adapter reuses the outer `tx` in a savepoint. So the savepoint gets a copy of that `tx`, whose queries run in the
      // savepoint.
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

/**
 * Throws if a `@Transactional()` inside a locked call requests a stricter isolation level than the call's transaction has. Without the
 * lock, it would have been a transaction with that level. Now it is a savepoint, whose level the adapters ignore.
 */
function checkIsolation(host: TransactionHost, link: LayerLink, request: readonly unknown[]): void {
  const given = optionsIn(request);
  const byDefault = adapterOf(host).defaultTxOptions?.['isolationLevel'];
  // On MySQL and MariaDB, a transaction that a locked call has begun doesn't have the adapter's default isolation level.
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
