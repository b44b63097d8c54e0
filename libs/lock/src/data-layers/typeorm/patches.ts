/**
 * This folder connects the tree to the transactions and queries of the application, without importing their packages.
 *
 * TypeORM has no hook around a transaction, so this file wraps methods of its managers and query runners. The change is
 * permanent. A transaction's queries pass unchanged until it has a lock or a nested transaction.
 */
import { sharedByCopies } from '../../contracts/shared-by-copies.js';
import { carriers, levelOf, type Carried } from '../../transactions/carriers.js';
import { currentFrame, holderAround, nodesOf } from '../../core/tree/frames.js';
import { levelAround, Transaction } from '../../transactions/transaction.js';
import { noteProgress } from '../../core/tree/waits.js';
import { ApplicationLink } from './joining/application-link.js';
import { missingMembers, warnOfMissingMembers } from '../../contracts/private-members.js';
import type { RunnerLink } from './joining/runner-link.js';
import {
  familyOf,
  sourceOf,
  type Manager,
  type ResultCache,
  type Runner,
  type Source,
} from './private-members.js';
import { watchWrites, watchWritesOfManagers } from './joining/unawaited-writes.js';
import { sendUnjoined } from './joining/unjoined-queries.js';

/** Data sources, and the prototypes of their parts. */
const watched = sharedByCopies('watched', () => new WeakSet<object>());

function isNew(part: object): boolean {
  return !watched.has(part) && Boolean(watched.add(part));
}

/** Lets locks last until the transactions of a data source end, and keeps caches and replicas out of locked calls. */
export function patchDataSource(source: Source): void {
  if (source.options.type === 'mongodb' || !isNew(source)) return;
  const createQueryRunner = source.createQueryRunner.bind(source);
  // A replica may lack what the last holder wrote.
  source.createQueryRunner = (mode) =>
    createQueryRunner(mode === 'slave' && isInsideLock() ? 'master' : mode);
  if (source.queryResultCache !== undefined) bypass(source.queryResultCache);
  const managers = Object.getPrototypeOf(source.createEntityManager()) as Manager;
  if (isNew(managers)) watchManagers(managers);
  watchWrites(source, isNew);
  if (familyOf(source) === undefined) return;
  const runner = source.driver.createQueryRunner('master');
  const missing = missingMembers(runner, ['transactionDepth', 'broadcaster.broadcast']);
  warnOfMissingMembers(source, 'TypeORM', missing, 'Nested transactions can fail.');
  const runners = Object.getPrototypeOf(runner) as Runner;
  if (isNew(runners)) watchRunners(runners);
}

function isInsideLock(): boolean {
  if (holderAround(currentFrame()) !== undefined) return true;
  const transaction = levelAround()?.transaction;
  return transaction?.isOpen === true && transaction.hasLocks;
}

/** A locked call must read what the last holder wrote, and other requests must not get rows that it may roll back. */
function bypass(cache: ResultCache): void {
  const [get, store] = [cache.getFromCache.bind(cache), cache.storeInCache.bind(cache)];
  cache.getFromCache = (...request) => (isInsideLock() ? Promise.resolve(undefined) : get(...request));
  cache.storeInCache = (...request) => (isInsideLock() ? Promise.resolve() : store(...request));
}

type Work = (manager: Manager) => Promise<unknown>;

function watchManagers(managers: Manager): void {
  const { transaction: native } = managers;
  managers.transaction = function (...request) {
    const source = sourceOf(this);
    const work = request.find((each): each is Work => typeof each === 'function');
    if (work === undefined || !watched.has(source)) return native.apply(this, request);
    const begin = (inside: Work): Promise<unknown> => {
      const manager = isBound(this) ? this : source.createEntityManager();
      return native.apply(
        manager,
        request.map((each) => (each === work ? inside : each)),
      );
    };
    if (familyOf(source) === undefined)
      return new Transaction({ source, begunBy: 'application' }).within(begin, work);
    const afresh = (): Promise<unknown> =>
      begin((manager) => transactionOf(manager.queryRunner)?.run(() => work(manager)) ?? work(manager));
    const around = transactionAround(this);
    return around === undefined ? afresh() : runNested(around, request[0], work, afresh);
  };
  watchWritesOfManagers(managers);
}

function transactionOf(runner: Runner | undefined): ApplicationLink | undefined {
  if (runner === undefined || runner.joined !== undefined) return undefined;
  return carriers.get(runner)?.transaction.link as ApplicationLink | undefined;
}

/** Whether the manager has a connection of its own. */
function isBound({ queryRunner }: Manager): boolean {
  return queryRunner !== undefined && queryRunner.joined === undefined;
}

/** The transaction in which `manager.transaction()` becomes a savepoint. */
function transactionAround(manager: Manager): Carried | undefined {
  const carried = manager.queryRunner && carriers.get(manager.queryRunner);
  if (carried?.transaction.isOpen === true) return carried;
  if (isBound(manager)) return undefined;
  const frame = levelAround(sourceOf(manager));
  return frame?.joinsAllQueries === true ? { transaction: frame.transaction } : undefined;
}

async function runNested(
  around: Carried,
  isolation: unknown,
  work: Work,
  afresh: () => Promise<unknown>,
): Promise<unknown> {
  const link = around.transaction.link as RunnerLink;
  const { runner, transaction } = link;
  const level = await link.beginNested(runner, isolation, false, levelOf(around));
  if (level === undefined) return afresh();
  try {
    const result = await transaction.enter(() => work(runner.manager), false, level);
    await link.commitNested(runner, level);
    return result;
  } catch (error) {
    await link.rollBackNested(runner, level).catch(() => undefined);
    throw error;
  }
}

function watchRunners(runners: Runner): void {
  const { startTransaction, query, stream, release } = runners;
  runners.startTransaction = function (isolation) {
    const source = sourceOf(this);
    if (!this.isTransactionActive && watched.has(source)) {
      const carried = {
        transaction: new ApplicationLink(this, isolation ?? source.options.isolationLevel, query).transaction,
      };
      carriers.set(this, carried).set(this.manager ?? this, carried);
    }
    return startTransaction.call(this, isolation);
  };
  runners.query = function (sql, ...more) {
    if (this.joined !== undefined && this.joined.link.begunBy !== 'application')
      return query.call(this, sql, ...more);
    const own = transactionOf(this);
    const sendOn = (runner: Runner) => (text: string) => query.call(runner, text, ...more);
    const send = (): Promise<unknown> => own?.receive(sql, sendOn(this)) ?? sendOn(this)(sql);
    if (currentFrame() === undefined) return send();
    noteProgress(nodesOf(currentFrame()));
    return sendUnjoined({ sql, runner: this, own: this.joined ?? own?.transaction, send, sendOn });
  };
  runners.stream = function (sql, ...more) {
    const link = transactionOf(this);
    const snapshot = ((this.joined?.link as RunnerLink | undefined) ?? link)?.snapshot;
    const open = async (): ReturnType<Runner['stream']> =>
      stream.call(this, snapshot?.admit(sql) ?? sql, ...more);
    // Only a guard ends the wait of a query inside the loop over a stream. The drivers can run it if the stream is short.
    return link?.guard !== undefined && link.isInCharge ? link.stream(sql, open, open) : open();
  };
  runners.release = async function () {
    const link = transactionOf(this);
    if (link !== undefined) await link.released();
    return release.call(this);
  };
}
