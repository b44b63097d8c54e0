/**
 * Other libraries, such as nestjs-cls and MikroORM, keep their current transaction in an async context of their own. This registry lets a
 * locked call join such a transaction, and lets `outsideLocks()` leave it.
 */
import { processGlobal } from '../../utils/process-global.js';
import type { Frame } from '../call-tree/frames.js';

/** The locked call for which {@link AmbientContext.place} looks for a transaction. */
export interface PlacedCall {
  /** Whether the call handles an event. The code that emitted the event may not wait for the call. */
  readonly isEvent: boolean;
  /** `place` sets this flag if the call is inside a transaction whose commit or rollback the library would not notice. */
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
   * Finds a transaction of the other library around the running code or among a locked method's arguments, and returns a function that runs
   * work in it. Returns undefined if there is no transaction, or if the lock library's own async context shows it already. The method is
   * needed only for a library whose transactions don't show there by themselves.
   */
  place?(args: readonly unknown[], call?: PlacedCall): Placement | undefined;
}

/**
 * The async contexts of other libraries, such as nestjs-cls and MikroORM, that `outsideLocks()` must leave. They are listed apart from the
 * lock library's own context, because they may still return a transaction that has ended.
 */
export const ambientContexts = processGlobal('contexts', () => new Set<WeakRef<AmbientContext>>());

/**
 * The async contexts of other libraries in which a locked call must look for a transaction (`place`). They have their own set, because
 * every locked call iterates over them.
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
 * Returns a function that runs work inside the transactions which other libraries, such as nestjs-cls, have in their async contexts or find
 * in `args`. Undefined if there are no such transactions.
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
