/**
 * Other libraries, such as nestjs-cls and MikroORM, keep their current transaction in an async context of their own.
 * This registry lets a locked call join such a transaction, and `outsideLocks()` leave it.
 */
import { processGlobal } from '../../utils/process-global.js';
import type { Frame } from '../call-tree/frames.js';

/** The locked call that {@link AmbientContext.place} is asked for. */
export interface PlacedCall {
  /** Whether it handles an event, whose sender may not wait for it. */
  readonly isEvent: boolean;
  /** To be set if it is in a transaction whose end would not be reported. */
  mayBeUnseen: boolean;
}

/** Runs work inside the frame of a transaction. */
export type Placement = <T>(work: () => T) => T;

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

/** All such contexts of the process. They are not in the frames, because a library may still show a transaction that is over. */
export const contexts = processGlobal('contexts', () => new Set<WeakRef<AmbientContext>>());

/** Those with `place`. They have a set of their own, because every call looks at it. */
const placing = processGlobal('placing-contexts', () => new Set<WeakRef<AmbientContext>>());

/** Makes {@link outsideLocks} and {@link afterCommit} leave a context, for as long as the caller keeps a reference to it. */
export function addContext<Context extends AmbientContext>(context: Context): Context {
  contexts.add(new WeakRef(context));
  if (context.place !== undefined) placing.add(new WeakRef(context));
  return context;
}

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
