/**
 * Locks in a transaction that the application begins by hand, for example in an interceptor. No callback shows which code is inside
 * it. So it only becomes known that a locked call belongs to it when that call sends a query there.
 *
 *     begin ── a call takes a key ── the call uses the transaction ── the key is kept until its end
 *                                 └─ the call ends without that ───── the key is released
 *
 * The next call for a kept key must not wait for its own transaction. So the begin leaves a **mark** in the async context of its
 * caller, and calls under that mark take turns at the same hold. Without the mark, no key is kept.
 *
 * Only TypeORM's `startTransaction()` leaves a mark. It is **sure** if the runner was connected before, or if `save()` begins it, because an `await` has
 * then come before the begin. Otherwise it may also reach the callers of that code, which may be no part of the transaction (see `enterFrame`). Then
 * it is only a hint:
 *
 * - A call inside another transaction doesn't borrow through it.
 * - A borrower that has not used the transaction can't join it. Its data layer refuses the queries that would miss its writes.
 *
 * Read `enterManual` first, then `share` in `reentrancy.ts`, and then `ManualTransactionNode.keep`.
 */
import type { LockStrategy } from '../../contracts/lock-strategy.js';
import { processGlobal } from '../../utils/process-global.js';
import { enterFrame, activeFrame, nodesOf, type CallNode, type Frame, type TreeNode } from './frames.js';
import type { Hold } from './hold.js';
import type { TransactionScope } from './transaction-scope.js';
import { TurnQueue } from './turn-queue.js';

/** A key that calls under one mark have wanted. */
export interface SharedKey {
  /** One call at a time asks for it, and the others use its answer. */
  readonly asking: TurnQueue;
  /** It ends with its last borrower: a call, or the transaction. */
  hold: Hold | undefined;
  /** Set once the transaction keeps it. Resolves when the transaction is ready for queries under it. */
  keeping: Promise<void> | undefined;
}

/** The marks that have keys, by their transactions. A call that gets such a transaction as an argument may lack the mark. */
const marksWithKeys = processGlobal('marks', () => new WeakMap<TransactionScope, ManualTransactionNode>());

/** The holds that manual transactions keep now. */
const keptHolds = processGlobal('kept-by-hand', () => new Set<Hold>());

export class ManualTransactionNode implements TreeNode {
  readonly kind = 'mark';
  /** True until the code that made it has paused. */
  isFresh = true;
  private keys: Map<LockStrategy, Map<string, SharedKey>> | undefined;

  /** @param source - the data source of the transaction */
  constructor(
    readonly transaction: TransactionScope,
    readonly source: object,
    readonly isCertain: boolean,
  ) {}

  /** A mark lasts while the COMMIT is under way, because borrowers can't see the transaction's writes until then. */
  get isOver(): boolean {
    return !this.transaction.isOpen && !this.transaction.isEnding;
  }

  sharedKey(strategy: LockStrategy, key: string): SharedKey {
    const ofStrategy = this.keys?.get(strategy) ?? new Map<string, SharedKey>();
    const shared = ofStrategy.get(key) ?? { asking: new TurnQueue(), hold: undefined, keeping: undefined };
    (this.keys ??= new Map()).set(strategy, ofStrategy.set(key, shared));
    marksWithKeys.set(this.transaction, this);
    return shared;
  }

  /** The entry whose hold a call has borrowed, at first or second hand. */
  lenderOf({ granted }: Hold): SharedKey | undefined {
    const shared = this.keys?.get(granted.strategy)?.get(granted.key);
    return shared?.hold?.granted === granted ? shared : undefined;
  }

  /**
   * Makes the transaction keep the hold that a call has borrowed, because that call uses it. Resolves when its query may run.
   * Undefined if the hold is not one of this mark.
   */
  keep(call: CallNode, loan: Hold, failsWithIt: boolean): Promise<void> | undefined {
    const { transaction } = this;
    const shared = this.lenderOf(loan);
    const hold = shared?.hold;
    if (shared === undefined || hold === undefined) return undefined;
    const { key } = hold.granted;
    transaction.expectLock(call, key);
    // These signals include the `holdAtMost` of the call, which must free the key even if the method hangs.
    if (failsWithIt) transaction.onEnd(transaction.dependOn(() => loan.signals));
    if (shared.keeping !== undefined || hold.isLost || !transaction.isOpen)
      return shared.keeping ?? Promise.resolve();
    transaction.keepUntilEnd(hold.lendTo(call, undefined, undefined), failsWithIt);
    this.noteKept(hold);
    return (shared.keeping = Promise.resolve(transaction.noteNewLock(call.label, key)));
  }

  /** The transaction has come to keep a hold for a call inside it. Later calls under the mark must borrow that one. */
  lend(hold: Hold): void {
    const shared = this.sharedKey(hold.granted.strategy, hold.granted.key);
    if (!this.isCertain && shared.keeping === undefined) return;
    Object.assign(shared, { hold, keeping: Promise.resolve() });
    this.noteKept(hold);
  }

  private noteKept(hold: Hold): void {
    keptHolds.add(hold);
    this.transaction.onEnd(() => void keptHolds.delete(hold));
  }
}

export function isManualNode(node: TreeNode): node is ManualTransactionNode {
  return node.kind === 'mark';
}

export function manualNodeOf(transaction: TransactionScope): ManualTransactionNode | undefined {
  return marksWithKeys.get(transaction);
}

export function hasKeptHolds(): boolean {
  return keptHolds.size > 0;
}

export function isKeptByManual(strategy: LockStrategy, key: string): boolean {
  return [...keptHolds].some(({ granted }) => granted.strategy === strategy && granted.key === key);
}

/** Marks the rest of the running code, and what it starts, as that of a transaction which it is beginning by hand. */
export function enterManual(transaction: TransactionScope, source: object, isSure: boolean): void {
  const outer = activeFrame();
  const mark = new ManualTransactionNode(transaction, source, isSure);
  queueMicrotask(() => (mark.isFresh = false));
  // A loop that begins thousands of transactions at once would chain their marks.
  const isSibling =
    outer !== undefined && isManualNode(outer.node) && outer.node.isFresh && outer.node.source === source;
  enterFrame({ outer: isSibling ? outer.outer : outer, node: mark });
}

/**
 * The marks that count at a frame: per data source, the innermost open one. Transactions that are begun side by side inherit each
 * other's marks, and must not share keys.
 */
export function manualNodesAround(frame: Frame | undefined): readonly ManualTransactionNode[] {
  const marks: ManualTransactionNode[] = [];
  for (const node of nodesOf(frame)) {
    if (isManualNode(node) && node.transaction.isOpen && !marks.some(({ source }) => source === node.source))
      marks.push(node);
  }
  return marks;
}
