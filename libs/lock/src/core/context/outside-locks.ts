/**
 * The two ways out of a lock: `outsideLocks()` at once, and `afterCommit()` later. Both also leave the async contexts in which other
 * libraries keep a transaction (`AmbientContext`). Read `leave` first, and then `runAfterCommit`.
 */
import { AsyncLocalStorage } from 'node:async_hooks';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { logFailure } from '../../utils/log-failure.js';
import { Logger } from '../../utils/logger.js';
import { processGlobal } from '../../utils/process-global.js';
import { FollowUp, type FollowUps } from '../call-tree/after-commit-follow-ups.js';
import {
  currentFrame,
  holderAround,
  isCall,
  runAt,
  senders,
  type CallNode,
  type Frame,
} from '../call-tree/frames.js';
import { isManualNode, manualNodesAround } from '../call-tree/manual-transactions.js';
import { afterPretendedCalls, outsidePretendedLocks } from './unlocked-test-calls.js';
import { isScopeFrame, type Outcome } from '../call-tree/transaction-scope.js';
import { noteWaitingFor, warnIfManyWaitFor } from './after-commit-warning.js';

/**
 * Runs work with no lease and no transaction. Its queries use their own connections, and its locked calls wait like those of
 * any other request. Other async contexts stay, such as a trace or the user of `nestjs-cls`.
 *
 * Don't await work that needs a key or a row of the running call, because it would wait for that call. A foreign key to such a row can
 * also make the work wait or fail.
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
  return leftAt.run(performance.now(), () => leave(work));
}

/** Another library's async context, in which it keeps its transaction. */
export interface AmbientContext {
  /** Runs work outside it. `from`: the place in the tree that the work has left. */
  leave<T>(work: () => T, from?: Frame): T;
  /**
   * Finds the transaction of the running code, or one among the arguments of a locked method. Only for a library whose transactions
   * have no frame around their code. Undefined if there is none, or if the code has its frame already.
   */
  place?(args: readonly unknown[], call?: PlacedCall): Placement | undefined;
}

/** The locked call that {@link AmbientContext.place} is asked for. */
export interface PlacedCall {
  /** Whether it handles an event, whose sender may not wait for it. */
  readonly isEvent: boolean;
  /** To be set if it is in a transaction whose end would not be reported. */
  mayBeUnseen: boolean;
}

/** Runs work inside the frame of a transaction. */
export type Placement = <T>(work: () => T) => T;

/** All such contexts of the process. They are not in the frames, because a library may still show a transaction that is over. */
const contexts = processGlobal('contexts', () => new Set<WeakRef<AmbientContext>>());

/** Makes {@link outsideLocks} and {@link afterCommit} leave a context, for as long as the caller keeps a reference to it. */
export function addContext<Context extends AmbientContext>(context: Context): Context {
  contexts.add(new WeakRef(context));
  if (context.place !== undefined) placing.add(new WeakRef(context));
  return context;
}

/** Those with `place`. They have a set of their own, because every call looks at it. */
const placing = processGlobal('placing-contexts', () => new Set<WeakRef<AmbientContext>>());

/** Enters the transactions that other libraries show the running code. Undefined if there are none. */
export function ambientTransactionRunner(
  args: readonly unknown[] = [],
  call?: PlacedCall,
): Placement | undefined {
  if (placing.size === 0) return undefined;
  let all: Placement | undefined;
  for (const reference of placing) {
    const context = reference.deref();
    if (context === undefined) placing.delete(reference);
    const [outer, own] = [all, context?.place?.(args, call)];
    if (own !== undefined) all = outer === undefined ? own : (work) => outer(() => own(work));
  }
  return all;
}

/** Not in the frames, because code without a frame takes the fast paths. */
const leftAt = processGlobal('left-at', () => new AsyncLocalStorage<number>());

/** When the innermost {@link outsideLocks} around the running code was called, by `performance.now()`. */
export function leftLocksAt(): number {
  return leftAt.getStore() ?? -Infinity;
}

function leave<T>(work: () => T): T {
  const from = currentFrame();
  let outside = (): T => outsidePretendedLocks(work);
  for (const reference of contexts) {
    const [context, inner] = [reference.deref(), outside];
    if (context === undefined) contexts.delete(reference);
    else outside = () => context.leave(inner, from);
  }
  return runAt(undefined, senders.getStore() ? () => senders.run(undefined, outside) : outside);
}

/**
 * Runs work after the outermost commit and release, as {@link outsideLocks} does, and never after a rollback. Without a
 * transaction it runs after a successful call. With neither a lock nor a transaction, it runs at once. The call doesn't wait for it.
 * Its error is logged. A shut-down waits up to three seconds for the work of the application's locked calls.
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
  afterPretendedCalls(() => {
    const waiting = ambientTransactionRunner()?.(() => runAfterCommit(work)) ?? runAfterCommit(work);
    void waiting.catch((error: unknown) =>
      logFailure(new Logger('DistributedLock'), 'The work of afterCommit() failed.', error),
    );
  });
}

async function runAfterCommit(work: () => unknown): Promise<void> {
  const holder = holderAround(currentFrame());
  const pending: PendingOutcome[] = [];
  const delays: Promise<Outcome>[] = [];
  const owners = new Map<FollowUps, string>();
  /** How many outcomes decide: those up to the outermost transaction. A commit stands, even if a call around it fails later. */
  let deciding: number | undefined;
  for (let frame = currentFrame(); frame !== undefined; frame = frame.outer) {
    const { node, run } = frame;
    const { followUps, label = 'a locked call' } = node;
    if (followUps !== undefined && !owners.has(followUps)) owners.set(followUps, label);
    if (isScopeFrame(frame)) {
      const { transaction } = frame;
      const hasEnded = (): boolean => !transaction.isOpen && !transaction.isEnding;
      deciding = pending.push({ outcome: transaction.outcomeOf(node, holder), hasEnded });
    } else if (isManualNode(node)) {
      // A call under the mark has its own outcome, unless it has used that transaction.
      const isOwn = pending.length === 0 || node.transaction.hasLocks;
      if (
        deciding === undefined &&
        isOwn &&
        manualNodesAround(currentFrame()).includes(node) &&
        !node.transaction.isOfTest
      ) {
        const outcome = node.transaction.outcomeOf(node, holder);
        // A mark that isn't sure may be that of another branch of a `Promise.all`. Its rollback must not drop this work.
        if (node.isCertain) deciding = pending.push({ outcome, hasEnded: () => node.isOver });
        else delays.push(outcome);
      }
    } else if (isCall(node)) {
      const isOuterRun = run?.hasEnded === false && pending.at(0)?.call === node;
      // A leader may hold its lease for days, so the calls inside it don't wait for that.
      if (!node.isReleasedByCaller || pending.length === 0 || isOuterRun)
        pending.push({
          outcome: node
            .succeeded()
            .then((ofCall) => outcomeOfCall(run?.hasEnded === true ? !run.hasFailed : ofCall)),
          hasEnded: () => node.isDone,
          call: node,
        });
    } else if (node.isOver && (run ?? node).hasFailed === true && pending.length === 0) {
      return;
    }
  }
  const decisive = pending.slice(0, deciding);
  const outerCall = pending.slice(decisive.length).findLast(({ hasEnded }) => !hasEnded())?.call;
  if (outerCall !== undefined) warnIfManyWaitFor(outerCall);
  const followUp = new FollowUp(owners, () => decisive.every(({ hasEnded }) => hasEnded()));
  try {
    if (pending.length > 0) {
      // The calls around a rolled-back transaction may run on for long, and no shut-down should wait for dropped work.
      void outcomesOf(decisive).then(
        (early) => {
          if (early.includes('undone')) followUp.end();
          else if (outerCall !== undefined) noteWaitingFor(outerCall);
        },
        () => undefined,
      );
      const outcomes = (await outcomesOf(pending)).slice(0, deciding);
      if (outcomes.includes('undone')) return;
      const doubt = outcomes.find((outcome) => typeof outcome === 'object')?.doubt;
      if (doubt !== undefined) return warnOfDrop(holder?.label ?? 'A transaction', doubt);
    }
    if (delays.length > 0 && (await Promise.all(delays)).includes('undone')) warnOfUnsureRollback();
    await followUp.run(() => outsideLocks(async () => await work()));
  } finally {
    followUp.end();
  }
}

/** A call or transaction around an `afterCommit()`. */
interface PendingOutcome {
  readonly outcome: Promise<Outcome>;
  /** Turns true before the caller of that call or transaction goes on. The outcome may come later, after a release in the background. */
  readonly hasEnded: () => boolean;
  /** Absent for a transaction. */
  readonly call?: CallNode;
}

function outcomesOf(pending: readonly PendingOutcome[]): Promise<readonly Outcome[]> {
  return Promise.all(pending.map(({ outcome }) => outcome));
}

function outcomeOfCall(hasSucceeded: boolean): Outcome {
  return hasSucceeded ? 'stored' : 'undone';
}

function warnOfDrop(label: string, doubt: string): void {
  new Logger('DistributedLock').warn(
    `${label} was committed, but its afterCommit() was dropped, because ${doubt}`,
  );
}

let hasWarnedOfRollback = false;

function warnOfUnsureRollback(): void {
  if (hasWarnedOfRollback) return;
  hasWarnedOfRollback = true;
  new Logger('DistributedLock').warn(
    "The work of afterCommit() runs although a query runner's transaction was rolled back. That runner began without connect(), so " +
      "the library can't tell whether the work belongs to its transaction. Write await runner.connect() before " +
      'runner.startTransaction(). This is logged only once.',
  );
}

function checkWork(name: string, work: unknown): void {
  if (typeof work === 'function') return;
  throw new LockConfigurationError(
    `${name}() takes a function, but got a value of type ${typeof work}. Write ${name}(() => this.work()).`,
  );
}
