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
 * Runs one transaction of a `TransactionHost` that `clsTransactions()` uses, and delays the commit until all work that was started in the
 * transaction has ended. This function replaces `wrapWithTransaction` of the host's ORM adapter.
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
  const link = new LayerLink(record, { isolation: options?.isolationLevel });
  const receive = (tx: unknown): void => {
    setTx(link.receive(tx as Handle));
    record.recordTx(link);
  };
  return link.transaction.ending.runInCallback((body) => native(options, () => body(), receive), work);
}

/**
 * Runs a transaction of a `TransactionHost` that `clsTransactions()` doesn't use. The library records when the transaction begins and ends,
 * so that a lock taken inside can last until the commit.
 *
 * This must work with any ORM adapter. Some adapters run the callback again after a conflict, and some need a synchronous callback to stay
 * synchronous.
 *
 * @param claim - the library's patches of the database client may see this transaction too. This function takes over their record of it, so
 *   that the transaction isn't tracked twice.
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
    attempt = new LayerLink(record, { isolation: options?.isolationLevel });
    attempt.receive(tx as Handle);
    // The library may track this transaction twice: here, and through its patches of the database client (`watched`). If so, those patches
    // report the transaction's end, because only they see whether the database has really committed.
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
 * On MariaDB and MySQL, wraps a `tx` so that the library can check its reads. A transaction there may read from a snapshot taken before a
 * lock was acquired, and so miss the previous holder's writes. The wrapper doesn't queue queries.
 *
 * @param attempt - returns the library's record of the transaction. It is a function, because each retry of the transaction gets a new
 *   record.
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
  // A `@Transactional()` with the propagation REQUIRED normally just joins the open transaction. Inside a call with `transaction: true`, it
  // gets a savepoint instead. So if it throws, its writes are still undone, as they would be in a transaction of its own.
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
  // If the application has a savepoint open from `await tx.transaction()`, Knex makes any new savepoint wait for it. That would deadlock if
  // the application awaits this `@Transactional()` method first. So the library then creates the savepoint without Knex.
  const wouldWait = transaction.isUnderLock && hasUntrackedSavepoint(tx);
  if (propagation === 'REQUIRED' || !canNest || wouldWait)
    return transaction.inSavepoint(() => host.cls.run({ ifNested: 'inherit' }, work), natively);
  const options = request.slice(0, request.indexOf(work));
  return link.rootGate.nested({
    tx,
    // Lets the ORM adapter of `@nestjs-cls/transactional` create the savepoint. No `tx` is passed in or out, because that adapter reads and
    // sets `txHost.tx` itself.
    begin: (_tx, callback) =>
      native(...options, () => {
        record.transactions.set(record.host.tx, transaction);
        return callback(undefined as never);
      }),
    work: (_inner, gate) => {
      // With Prisma, `txHost.tx` would be the same object inside and outside a savepoint. So inside, it returns a new proxy of that `tx`,
      // which lets the library tell the savepoint's queries from the others.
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
 * Throws if a `@Transactional()` method inside a locked call requests a stricter isolation level than the call's transaction has. The
 * library runs such a method in a savepoint, where the requested level would be silently ignored.
 */
function checkIsolation(host: TransactionHost, link: LayerLink, request: readonly unknown[]): void {
  const given = optionsIn(request);
  const byDefault = adapterOf(host).defaultTxOptions?.['isolationLevel'];
  // Whether the enclosing transaction ignores the default isolation level from `defaultTxOptions`. It does if a locked call has begun it on
  // MySQL or MariaDB, because there the library chooses the level.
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
