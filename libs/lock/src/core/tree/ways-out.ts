import { Logger } from '@nestjs/common';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { sharedByCopies } from '../../contracts/shared-by-copies.js';
import { currentFrame, holderAround, isCall, runAt } from './frames.js';
import { isLevelFrame, type Transaction } from '../../transactions/transaction.js';

/**
 * Runs work with no lease and no transaction. Its queries use their own connections, and its locked calls wait like those of
 * any other request. Other async contexts stay, such as a trace or the user of `nestjs-cls`.
 *
 * Don't await work that needs a key or a row of the running call, because it would wait for that call.
 *
 * @example
 * ```ts
 * outsideLocks(() => setTimeout(() => void this.retry(order), 1_000));
 * ```
 *
 * @returns what the work returns.
 * @publicApi
 */
export function outsideLocks<T>(work: () => T): T {
  checkWork('outsideLocks', work);
  return leave(work);
}

function transactionsAround(): readonly Transaction[] {
  const transactions: Transaction[] = [];
  for (let frame = currentFrame(); frame !== undefined; frame = frame.outer) {
    if (isLevelFrame(frame) && frame.isEntry) transactions.push(frame.transaction);
  }
  return transactions;
}

/** Another library's async context, in which it keeps its transaction. */
export interface ForeignContext {
  /** Runs work outside it. */
  leave<T>(work: () => T): T;
}

/** Not found by the frames, because a library may still show a transaction that the tree has forgotten. */
const contexts = sharedByCopies('contexts', () => new Set<WeakRef<ForeignContext>>());

/** Makes both ways out leave a context, for as long as the caller keeps it. */
export function addContext<Context extends ForeignContext>(context: Context): Context {
  contexts.add(new WeakRef(context));
  return context;
}

function leave<T>(work: () => T): T {
  let outside = work;
  for (const reference of contexts) {
    const [context, inner] = [reference.deref(), outside];
    if (context === undefined) contexts.delete(reference);
    else outside = () => context.leave(inner);
  }
  return runAt(undefined, outside);
}

/**
 * Runs work after the outermost commit and release, as {@link outsideLocks} does, and never after a rollback. Without a
 * transaction it runs after a successful call, and outside any lock at once. The call doesn't wait for it. Its error is logged.
 *
 * @example
 * ```ts
 * afterCommit(() => this.mails.confirm(order));
 * ```
 *
 * @publicApi
 */
export function afterCommit(work: () => unknown): void {
  checkWork('afterCommit', work);
  void runAfterCommit(work).catch((error: unknown) =>
    new Logger('DistributedLock').error('The work of afterCommit() failed.', error),
  );
}

async function runAfterCommit(work: () => unknown): Promise<void> {
  const holder = holderAround(currentFrame());
  // A savepoint that was begun by hand has no frame. The code of the same call counts as inside it.
  const outcomes = transactionsAround()
    .flatMap(({ queue }) => queue.savepoints)
    .filter(({ isManual, call }) => isManual && call === holder)
    .map(({ ended }) => ended.promise);
  const byHand = outcomes.length;
  /** A commit stands, even if a call around it fails later. */
  let deciding: number | undefined;
  for (let frame = currentFrame(); frame !== undefined; frame = frame.outer) {
    const { node } = frame;
    if (isLevelFrame(frame))
      deciding = outcomes.push(frame.node.ended.promise, frame.transaction.queue.root.ended.promise);
    // A leader may hold its lease for days, so the calls inside it don't wait for that.
    else if (isCall(node) && !(node.isReleasedByCaller && outcomes.length > 0)) outcomes.push(node.outcome());
    else if (node.isOver && node.hasFailed === true && outcomes.length === 0) return;
  }
  const results = outcomes.length === 0 ? [] : (await Promise.all(outcomes)).slice(0, deciding);
  if (results.slice(byHand).includes(false)) return;
  if (results.includes(false)) return warnOfDrop(holder?.label);
  await leave(async () => await work());
}

/** The work may have been meant for the call itself, and the query runner be that of a listener. */
function warnOfDrop(label = 'A transaction'): void {
  new Logger('DistributedLock').warn(
    `${label} was committed, but its afterCommit() was dropped, because a query runner was open meanwhile and then rolled back. ` +
      'Use dataSource.transaction(…) in place of startTransaction(), which tells its work from that beside it.',
  );
}

function checkWork(name: string, work: unknown): void {
  if (typeof work === 'function') return;
  throw new LockConfigurationError(
    `${name}() takes a function, but got a value of type ${typeof work}. Write ${name}(() => this.work()).`,
  );
}
