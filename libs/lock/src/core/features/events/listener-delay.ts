/**
 * No sender can await a listener of `emit()` or `publish()`. If that borrowed the sender's key at once, both would run under one lock. So
 * its call for such a key is made when the sender's method has ended, and is then an un-awaited nested call like any other. A key that a
 * watched client's transaction keeps is taken after that transaction, because the listener would read beside it.
 *
 * A listener of `emitAsync()` is a part of its sender, but only while `emitAsync()` waits for it.
 */
import { AsyncResource } from 'node:async_hooks';
import { LONGEST_TIMER } from '../../../utils/with-timeout.js';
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
  /** Makes it fail at its own end, and resolves `end` now. */
  fail(error: Error): void;
}

/** Asks outside all requests, because an ORM also finds a transaction by the async context, which each listener has from its sender. */
const isAmong = AsyncResource.bind((transaction: TransactionScope, values: readonly unknown[]) =>
  transaction.isAmong(values),
);

/** Runs listeners that the running code can't await. */
export function asListeners<T>(event: readonly unknown[], emit: () => T): T {
  const frame = frameOfSender();
  return frame === undefined ? emit() : senders.run({ frame, event }, emit);
}

/** Runs `emitAsync()`. A call that its listeners make after it has settled is treated like that of a listener of `emit()`. */
export function asAwaitedListeners(event: readonly unknown[], emit: () => unknown): unknown {
  const frame = frameOfSender();
  if (frame === undefined) return emit();
  const sender: Sender = { frame, event, awaiting: { outer: senders.getStore() } };
  // Returns another promise, so that Node still reports an error that the application doesn't handle.
  return andFinally(Promise.resolve(senders.run(sender, emit)), () => (sender.awaiting = undefined));
}

function frameOfSender(): Frame | undefined {
  return ambientTransactionRunner()?.(activeFrame) ?? activeFrame();
}

/** Resolves when a listener's call may be made. Undefined for other calls, and if it may be made now. */
export function afterSender(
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
    // Once this one has ended, the call asks again, and so meets those further out.
    for (let frame: Frame | undefined = sender.frame; frame !== undefined; frame = frame.outer) {
      const keeper = blockingSenderAt(frame, strategy, key, given);
      if (keeper !== undefined) return waitFor(keeper, call, typed, own);
      if (!isScopeFrame(frame) || frame.transaction.begunBy === 'lock' || !frame.transaction.isOpen) continue;
      // The event's transaction would be over when a method further out ends.
      if (isAmong(frame.transaction, given) ?? coordinator.carriedBy(given) === frame.transaction) break;
    }
  }
  return undefined;
}

/** Whether a listener's call has a transaction, and a key that its sender or the sender's transaction holds. */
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

/** The values in the plain properties of an event. */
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
    // A test's transaction ends only with the test.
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
 * Only time tells a sender that waits for its listener from a slow one. Either fails then. The listener goes on, which ends such a wait.
 *
 * @param own - the listener's own calls and savepoints, which the sender may need
 */
function waitFor(
  keeper: BlockingSender,
  { label, options }: LockedCall,
  key: string,
  own: readonly TreeNode[],
): Promise<unknown> {
  const limit = Math.min(Math.max(MAX_STANDSTILL_MS, options.waitTime), LONGEST_TIMER);
  const timer = setTimeout(() => {
    const message =
      `${keeper.node.label ?? 'A transaction'} fails: it has emitted an event, whose listener has waited ${Math.round(limit / 1_000)} s for its ` +
      `key "${key}" in ${label}. If it needs that listener's result, write await emitAsync(…), and remove the options async and ` +
      'nextTick from @OnEvent. The listener must await or return its call. If the sender is only slow, emit in afterCommit().';
    new Logger('DistributedLock').error(message);
    keeper.fail(new LockConfigurationError(message, { key }));
  }, limit);
  const wait = { blockers: () => [keeper.node] };
  for (const node of own) (node.waits ??= new Set()).add(wait);
  void keeper.end.then(() => (clearTimeout(timer), own.forEach(({ waits }) => waits?.delete(wait))));
  // MikroORM then forgets the sender's committed transaction, which would reject the listener's queries.
  return keeper.end.then(() => outsideLocks(() => undefined));
}
