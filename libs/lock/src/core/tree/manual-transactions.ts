/**
 * Locks in a transaction that the application begins by hand, for example in an interceptor. No callback shows which code is inside
 * it. So it only becomes known that a locked call belongs to it when that call sends a query there.
 *
 *     begin ── a call takes a key ── the call uses the transaction ── the key is kept until its end
 *                                 └─ the call ends without that ───── the key is released
 *
 * The next call for a kept key must not wait for its own transaction. So the begin leaves a **mark** in the async context of its
 * caller, and calls under that mark take turns at the same hold. Without the mark, no key is kept.
 */
import type { LockStrategy } from '../../contracts/lock-strategy.js';
import { currentFrame, enterFrame, livingFrame, nodesOf, type Frame, type TreeNode } from './frames.js';
import type { Hold } from './hold.js';
import type { TransactionScope } from './transaction-scope.js';
import { Turns } from './turns.js';

/** A key that calls under one mark have wanted. */
export interface SharedKey {
  /** One call at a time asks for it, and the others use its answer. */
  readonly asking: Turns;
  /** It ends with its last borrower: a call, or the transaction. */
  hold: Hold | undefined;
  /** Tells the transaction to keep the hold. Returns a promise until the transaction is ready for the query. */
  keep: (() => Promise<void> | undefined) | undefined;
}

export class Mark implements TreeNode {
  readonly kind = 'mark';
  private keys: Map<LockStrategy, Map<string, SharedKey>> | undefined;

  /** @param source - the data source of the transaction */
  constructor(
    readonly transaction: TransactionScope,
    readonly source: object,
  ) {}

  get isOver(): boolean {
    return !this.transaction.isOpen;
  }

  sharedKey(strategy: LockStrategy, key: string): SharedKey {
    const ofStrategy = this.keys?.get(strategy) ?? new Map<string, SharedKey>();
    const shared = ofStrategy.get(key) ?? { asking: new Turns(), hold: undefined, keep: undefined };
    (this.keys ??= new Map()).set(strategy, ofStrategy.set(key, shared));
    return shared;
  }

  /** The entry whose hold a call has borrowed, at first or second hand. */
  lenderOf({ granted }: Hold): SharedKey | undefined {
    const shared = this.keys?.get(granted.strategy)?.get(granted.key);
    return shared?.hold?.granted === granted ? shared : undefined;
  }
}

export function isMark(node: TreeNode): node is Mark {
  return node.kind === 'mark';
}

/** Marks the rest of the running code, and what it starts, as that of a transaction which it is beginning by hand. */
export function enterManual(transaction: TransactionScope, source: object): void {
  enterFrame({ outer: livingFrame(), node: new Mark(transaction, source) });
}

/**
 * The marks that count at a frame: per data source, the innermost open one. Code that starts several transactions side by side leaves
 * all earlier marks to each, and those must wait for each other.
 */
export function marksAround(frame: Frame | undefined): readonly Mark[] {
  const marks = nodesOf(frame).filter((node): node is Mark => isMark(node) && !node.isOver);
  return marks.filter((mark) => marks.find(({ source }) => source === mark.source) === mark);
}

/**
 * Makes a transaction keep the holds of a call that uses it. Returns what its query must wait for, or undefined if a hold can't be
 * kept.
 */
export function keepForManual(
  transaction: TransactionScope,
  holds: readonly Hold[],
): readonly Promise<void>[] | undefined {
  const mark = marksAround(currentFrame()).find((each) => each.transaction === transaction);
  const keys = holds.map((hold) => mark?.lenderOf(hold));
  const waits = keys.flatMap((shared) => shared?.keep?.() ?? []);
  return keys.includes(undefined) ? undefined : waits;
}
