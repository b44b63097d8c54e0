/**
 * Delays the locked call of an event listener that needs its sender's key. The **sender** is the code that emitted the event.
 *
 * A sender can't await a listener of `emit()` or `publish()`. If the listener borrowed the sender's key at once, both would run in parallel
 * under one lock. So the listener's call waits until the sender's method has ended, and is then an un-awaited nested call like any other.
 * If the transaction of a watched database client keeps the key, the call waits until that transaction has ended, because the listener's
 * reads would run outside the transaction.
 *
 * A listener of `emitAsync()` counts as a part of its sender, but only while `emitAsync()` waits for it.
 */
import { AsyncResource } from 'node:async_hooks';
import { MAX_TIMER_MS } from '../../../utils/with-timeout.js';
import { LockConfigurationError } from '../../../contracts/lock-error.js';
import type { LockStrategy } from '../../../contracts/lock-strategy.js';
import { Logger } from '../../../utils/logger.js';
import {
  activeFrame,
  nodesOf,
  senders,
  type Frame,
  type Sender,
  type TreeNode,
} from '../../call-tree/frames.js';
import { isKeptBy, lenderOf } from '../../call-tree/reentrancy.js';
import { isScopeFrame, scopeAround, type TransactionScope } from '../../call-tree/transaction-scope.js';
import { MAX_STANDSTILL_MS } from '../../call-tree/wait-graph.js';
import { andFinally } from '../../../utils/promises.js';
import { Latch } from '../../../utils/promises.js';
import { outsideLocks } from '../../context/outside-locks.js';
import { ambientTransactionRunner } from '../../context/ambient-contexts.js';
import type { Coordinator } from '../../call/transaction-port.js';
import type { LockedCall } from '../../execution/locked-call.js';

/** The method or transaction that a listener's call waits for. */
interface BlockingSender {
  readonly node: TreeNode;
  readonly end: Promise<unknown>;
  /**
   * Makes the method or transaction that emitted the event fail with this error when it ends. Resolves `end` at once, so that the listener
   * can go on.
   */
  fail(error: Error): void;
}

/**
 * Checks whether the values contain a `tx` or entity manager of the transaction. The check runs outside any request's async context,
 * because an ORM also finds transactions through that context, which each listener inherits from the code that emitted the event.
 */
const isAmong = AsyncResource.bind((transaction: TransactionScope, values: readonly unknown[]) =>
  transaction.isAmong(values),
);

/** Wraps `emit()` or `publish()`, whose listeners the running code can't await, and records that code as their sender. */
export function asListeners<T>(event: readonly unknown[], emit: () => T): T {
  const frame = frameOfSender();
  return frame === undefined ? emit() : senders.run({ frame, event }, emit);
}

/**
 * Wraps `emitAsync()`. If a listener makes a locked call after `emitAsync()` has settled, that call is treated as if `emit()` had been
 * used.
 */
export function asAwaitedListeners(event: readonly unknown[], emit: () => unknown): unknown {
  const frame = frameOfSender();
  if (frame === undefined) return emit();
  const sender: Sender = { frame, event, awaiting: { outer: senders.getStore() } };
  // The result is a new promise, so that Node still reports an unhandled rejection if the application doesn't catch the error.
  return andFinally(Promise.resolve(senders.run(sender, emit)), () => (sender.awaiting = undefined));
}

function frameOfSender(): Frame | undefined {
  return ambientTransactionRunner()?.(activeFrame) ?? activeFrame();
}

/**
 * If an event listener's call needs a key that the code which emitted the event holds, returns a promise that resolves when the call may
 * proceed. Returns undefined if the call may proceed at once, or is not made by a listener.
 */
export function waitForSender(
  call: LockedCall,
  strategyOf: (typed: string) => LockStrategy,
  coordinator: Coordinator,
): Promise<unknown> | undefined {
  let sender = senders.getStore();
  if (sender !== undefined) call.commitsWithSender = writesWithKeyOf(sender, call, strategyOf);
  while (sender?.awaiting !== undefined) sender = sender.awaiting.outer;
  if (sender === undefined) return undefined;
  const ofSender = nodesOf(sender.frame);
  const own = nodesOf(call.outer).filter((node) => !ofSender.includes(node));
  const given = [...sender.event, ...(call.args ?? [])].flatMap((each) => [each, ...valuesOf(each)]);
  for (const { key, typed } of call.keysToTake) {
    const strategy = strategyOf(typed);
    const lender = lenderOf(call.outer, strategy, key);
    if (own.some((node) => node === lender?.owner)) continue;
    // The listener waits only for the innermost method or transaction that has the key, among those around the code that emitted the event.
    // Afterwards this function is called again, and finds the ones further out.
    for (let frame: Frame | undefined = sender.frame; frame !== undefined; frame = frame.outer) {
      const blocker = blockingSenderAt(frame, strategy, key, given);
      if (blocker !== undefined) return waitFor(blocker, call, typed, own);
      if (!isScopeFrame(frame) || frame.transaction.begunBy === 'lock' || !frame.transaction.isOpen) continue;
      // If the event or the arguments contain this transaction, the listener wants to use it. The search stops here, because the
      // transaction would be over by the time a method further out ends.
      if (
        isAmong(frame.transaction, given) ??
        coordinator.findTransactionByHandle(given) === frame.transaction
      )
        break;
    }
  }
  return undefined;
}

/**
 * Whether a listener's call has a transaction, and a key that the code which emitted the event holds, itself or through its transaction.
 */
function writesWithKeyOf(
  { frame }: Sender,
  call: LockedCall,
  strategyOf: (typed: string) => LockStrategy,
): boolean {
  const transaction = scopeAround(frame)?.transaction;
  return call.keysToTake.some(({ key, typed }) => {
    const strategy = strategyOf(typed);
    if (strategy.locksInTransaction !== true && call.options.transaction === false) return false;
    return (
      lenderOf(frame, strategy, key) !== undefined ||
      (transaction !== undefined && isKeptBy(transaction, strategy, key))
    );
  });
}

/** The values of an event's own data properties. Getters are not run. */
export function valuesOf(event: unknown): readonly unknown[] {
  if (typeof event !== 'object' || event === null || ArrayBuffer.isView(event)) return [];
  return Object.values(Object.getOwnPropertyDescriptors(event)).map(({ value }): unknown => value);
}

function blockingSenderAt(
  frame: Frame,
  strategy: LockStrategy,
  key: string,
  given: readonly unknown[],
): BlockingSender | undefined {
  if (isScopeFrame(frame)) {
    const { node, transaction } = frame;
    // A listener doesn't wait for a test's transaction, which ends only with the test.
    if (transaction.hasEnded || strategy.isOfTest === true || !isKeptBy(transaction, strategy, key))
      return undefined;
    if (isAmong(transaction, given) !== false) return undefined;
    return {
      node,
      end: transaction.outcomeOf(node, undefined),
      fail: (error) => (transaction.fail(error), void transaction.end(false)),
    };
  }
  const node = frame.node as LockedCall;
  if (!node.isInMethod || (node.options.limit ?? 1) > 1 || !node.lendable(strategy, key)) return undefined;
  return {
    node,
    end: (node.methodEnd ??= new Latch()).promise,
    fail: (error) => ((node.deferredError ??= error), void node.endMethod()),
  };
}

/**
 * Makes a listener's call wait until the method or transaction that emitted the event has ended. If that method awaits the listener's
 * result, they deadlock, and only a timeout can detect that. So after the timeout the emitting method fails, even if it is merely slow. The
 * listener then proceeds, which ends the deadlock.
 *
 * @param own - the listener's own calls and savepoints, which the emitting method may need
 */
function waitFor(
  blocker: BlockingSender,
  { label, options }: LockedCall,
  key: string,
  own: readonly TreeNode[],
): Promise<unknown> {
  const limit = Math.min(Math.max(MAX_STANDSTILL_MS, options.waitTime), MAX_TIMER_MS);
  const timer = setTimeout(() => {
    const message =
      `${blocker.node.label ?? 'A transaction'} fails: it has emitted an event, whose listener has waited ${Math.round(limit / 1_000)} s for its ` +
      `key "${key}" in ${label}. If it needs that listener's result, write await emitAsync(…), and remove the options async and ` +
      'nextTick from @OnEvent. The listener must await or return its call. If the sender is only slow, emit in afterCommit().';
    new Logger('DistributedLock').error(message);
    blocker.fail(new LockConfigurationError(message, { key }));
  }, limit);
  const wait = { blockers: () => [blocker.node] };
  for (const node of own) (node.waits ??= new Set()).add(wait);
  void blocker.end.then(() => (clearTimeout(timer), own.forEach(({ waits }) => waits?.delete(wait))));
  // The empty `outsideLocks()` makes MikroORM forget the committed transaction in which the event was emitted. That transaction would
  // reject the listener's queries.
  return blocker.end.then(() => outsideLocks(() => undefined));
}
