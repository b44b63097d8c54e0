/**
 * Delays an event listener that needs a lock which the emitting code holds. The emitting code is called the **sender**.
 *
 * `emit()` and `publish()` don't await their listeners. If a listener reused the sender's lock at once, both would run in parallel under
 * one lock. So the listener waits until the sender's method has ended, and then reuses the lock like any un-awaited nested call.
 *
 * The lock may be kept by a transaction that the listener's queries would not join, because the library only observes that database client.
 * The listener then waits until the transaction has ended, so that it can read what was written.
 *
 * A listener of `emitAsync()` is not delayed for as long as `emitAsync()` awaits it.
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
import { andFinally, Latch } from '../../../utils/promises.js';
import { outsideLocks } from '../../context/outside-locks.js';
import { ambientTransactionRunner } from '../../context/ambient-contexts.js';
import type { Coordinator } from '../../call/transaction-port.js';
import type { LockedCall } from '../../execution/locked-call.js';
import { DelayedListeners } from './delayed-listeners.js';

/** The method or transaction that a listener's call waits for. */
interface BlockingSender {
  readonly node: TreeNode;
  readonly end: Promise<unknown>;
  /** Makes the sender fail with this error when it ends. */
  fail(error: Error): void;
  /** After `fail`, resolves `end` at once, so that the listeners can go on. */
  letGo(): void;
}

/** All applications of a process share one heap. */
const delayedListeners = new DelayedListeners();

/**
 * Checks whether an event listener was explicitly given a transaction: whether one of the values is its `tx`
 * or entity manager. `AsyncResource.bind` runs the check outside the listener's async context. The listener
 * inherits that context from its sender, so the ORM would find the transaction there even if it was not
 * passed.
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
 * Wraps `emitAsync()`, and records that the sender awaits the listeners, so that they may reuse its locks at
 * once. A locked call that a listener makes after `emitAsync()` has settled must wait for the sender, as
 * after `emit()`.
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
 * If a listener's call needs a key that its sender holds, returns a promise that resolves when the call may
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
    // Go through the locked methods and transactions around the sender, the innermost first, and wait for the
    // first that blocks the key. After the wait, this function is called again, and finds any holder further
    // out.
    for (let frame: Frame | undefined = sender.frame; frame !== undefined; frame = frame.outer) {
      const blocker = blockingSenderAt(frame, strategy, key, given);
      if (blocker !== undefined) return waitFor(blocker, call, typed, own);
      if (!isScopeFrame(frame) || frame.transaction.begunBy === 'lock' || !frame.transaction.isOpen) continue;
      // Stop searching if the listener was given this transaction, in the event or as an argument, as in `emit('sold', { manager })`. The
      // listener wants to use the transaction. If it waited for a locked method further out, the transaction would be over by then.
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
 * Whether a listener's call writes data that its sender has locked. That is assumed if the call has a
 * transaction, and needs a key that is held by the sender or by the sender's transaction.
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

/**
 * The values of an object's own properties, without running getters. Used to find a transaction that is passed inside an event or an
 * argument, as in `{ manager }`.
 */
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
      fail: (error) => transaction.fail(error),
      letGo: () => void transaction.end(false),
    };
  }
  const node = frame.node as LockedCall;
  if (!node.isInMethod || (node.options.limit ?? 1) > 1 || !node.lendable(strategy, key)) return undefined;
  return {
    node,
    end: (node.methodEnd ??= new Latch()).promise,
    fail: (error) => void (node.deferredError ??= error),
    letGo: () => void node.endMethod(),
  };
}

/**
 * Makes a listener's call wait until its sender has ended.
 *
 * If the sender awaits the listener's result, the two deadlock, and only a timeout can detect that. At the
 * timeout, the listener proceeds, and the sender fails, even if it was merely slow.
 *
 * @param own - the locked calls and savepoints that the listener is inside. They are marked as waiting, so
 *   that a deadlock is detected if the sender waits for one of them.
 * @throws {LockConfigurationError} the heap has no room for another waiting listener. The sender then fails
 *   too.
 */
function waitFor(
  blocker: BlockingSender,
  { label, options }: LockedCall,
  key: string,
  own: readonly TreeNode[],
): Promise<unknown> {
  const refusal = delayedListeners.refusalOf(blocker.node, label, key);
  if (refusal !== undefined) {
    blocker.fail(refusal);
    throw refusal;
  }
  delayedListeners.add(blocker.end);
  const limit = Math.min(Math.max(MAX_STANDSTILL_MS, options.waitTime), MAX_TIMER_MS);
  const timer = setTimeout(() => {
    const message =
      `${blocker.node.label ?? 'A transaction'} fails: it has emitted an event, whose listener has waited ${Math.round(limit / 1_000)} s for its ` +
      `key "${key}" in ${label}. If it needs that listener's result, write await emitAsync(…), and remove the options async and ` +
      'nextTick from @OnEvent. The listener must await or return its call. If the sender is only slow, emit in afterCommit().';
    new Logger('DistributedLock').error(message);
    blocker.fail(new LockConfigurationError(message, { key }));
    blocker.letGo();
  }, limit);
  const wait = { blockers: () => [blocker.node] };
  for (const node of own) (node.waits ??= new Set()).add(wait);
  void blocker.end.then(() => (clearTimeout(timer), own.forEach(({ waits }) => waits?.delete(wait))));
  // The empty `outsideLocks()` is called for its side effect: MikroORM forgets the transaction in which the event was emitted. That
  // transaction is committed by now, and would reject the listener's queries.
  return blocker.end.then(() => outsideLocks(() => undefined));
}
