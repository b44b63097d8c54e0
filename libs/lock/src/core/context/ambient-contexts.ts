/**
 * Other libraries, such as nestjs-cls and MikroORM, keep their current transaction in an async context of their own. This registry lets a
 * locked call join such a transaction, and lets `outsideLocks()` leave it.
 */
import { processGlobal } from '../../utils/process-global.js';
import type { Frame } from '../call-tree/frames.js';

/** The locked call for which {@link AmbientContext.place} looks for a transaction. */
export interface PlacedCall {
  /**
   * Whether the locked method is an event handler. The code that emitted the event may not await the handler, so the handler doesn't join
   * that code's transaction by itself.
   */
  readonly isEvent: boolean;
  /**
   * An output of {@link AmbientContext.place}: true if the call is inside a transaction whose commit or rollback the lock library can't
   * observe.
   */
  mayBeUnseen: boolean;
}

/** A function that runs work inside one transaction, by adding that transaction to the library's async context. */
export type Placement = <T>(work: () => T) => T;

/** Another library's async context, in which it keeps its transaction. */
export interface AmbientContext {
  /**
   * Runs work outside the other library's async context. `from` shows the locked calls and transactions in which `outsideLocks()` was
   * called.
   */
  leave<T>(work: () => T, from?: Frame): T;
  /**
   * Looks for a transaction of the other library that a locked call should join, both around the running code and among the method's
   * arguments. Returns a function that runs work in that transaction.
   *
   * Returns undefined if there is no such transaction, or if nestjs-distributed-lock tracks it already. Leave this method out if all of the
   * other library's transactions are tracked anyway.
   */
  place?(args: readonly unknown[], call?: PlacedCall): Placement | undefined;
}

/**
 * The registered async contexts of other libraries, such as nestjs-cls and MikroORM. `outsideLocks()` must leave each of them. Leaving only
 * the lock library's own context is not enough, because those libraries could still hand out a transaction that has ended.
 */
export const ambientContexts = processGlobal('contexts', () => new Set<WeakRef<AmbientContext>>());

/**
 * The registered async contexts of other libraries, such as nestjs-cls, that can supply a transaction for a locked call to join. This is a
 * subset of `ambientContexts`. It is kept separately for speed, because every locked call searches it.
 */
const contextsWithPlace = processGlobal('placing-contexts', () => new Set<WeakRef<AmbientContext>>());

/**
 * Registers a context, so that {@link outsideLocks} and {@link afterCommit} leave it. The caller must keep a reference to the context,
 * because the registry holds it weakly.
 */
export function addContext<Context extends AmbientContext>(context: Context): Context {
  ambientContexts.add(new WeakRef(context));
  if (context.place !== undefined) contextsWithPlace.add(new WeakRef(context));
  return context;
}

/**
 * Lets a locked call join the transactions of other libraries, such as nestjs-cls. Looks for them in those libraries' async contexts, and
 * in `args`. Returns a function that runs work inside the transactions, or undefined if there are none.
 */
export function ambientTransactionRunner(
  args: readonly unknown[] = [],
  call?: PlacedCall,
): Placement | undefined {
  if (contextsWithPlace.size === 0) return undefined;
  let all: Placement | undefined;
  for (const reference of contextsWithPlace) {
    const context = reference.deref();
    if (context === undefined) contextsWithPlace.delete(reference);
    const [outer, own] = [all, context?.place?.(args, call)];
    if (own !== undefined) all = outer === undefined ? own : (work) => outer(() => own(work));
  }
  return all;
}
