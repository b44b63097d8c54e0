/**
 * Keeps locks until the end of a **manual transaction**: one that the application begins without a callback, as with
 * `queryRunner.startTransaction()` in an interceptor. No callback shows which code is inside such a transaction. So the library only learns
 * that a locked call belongs to the transaction when the call sends a query through it.
 *
 *     begin ── a call takes a key ── the call uses the transaction ── the key is kept until its end
 *                                 └─ the call ends without that ───── the key is released
 *
 * The next call for a kept key must not wait for its own transaction. So beginning the transaction adds a {@link ManualTransactionNode} to
 * the caller's async context, and the calls under that node take turns at one hold. Without the node, no key is kept.
 *
 * Only TypeORM's `startTransaction()` adds the node. The node is **certain** if the query runner was connected before, or if `save()`
 * begins the transaction, because an `await` has then come before the begin. Otherwise the node may also leak to callers that are no part
 * of the transaction (see `enterFrame`). An uncertain node is only a hint:
 *
 * - A call inside another transaction doesn't borrow a key through the node.
 * - A borrower that has not used the transaction can't join it. The data layer rejects the borrower's queries that would miss the
 *   transaction's writes.
 *
 * Read `enterManualTransaction` first, then `acquireThroughManualNode` in `reentrancy.ts`, and then `ManualTransactionNode.keep`.
 */
import type { LockStrategy } from '../../contracts/lock-strategy.js';
import { processGlobal } from '../../utils/process-global.js';
import { enterFrame, activeFrame, nodesOf, type CallNode, type Frame, type TreeNode } from './frames.js';
import type { Hold } from './hold.js';
import type { TransactionScope } from './transaction-scope.js';
import { TurnQueue } from './turn-queue.js';

/** The state of one key that calls under a {@link ManualTransactionNode} have requested. */
export interface SharedKey {
  /** Only one call at a time requests the key from the store. The other calls wait here, and then borrow that call's hold. */
  readonly requestQueue: TurnQueue;
  /** The hold that the calls share. It ends when its last borrower leaves, which is either a call or the transaction. */
  hold: Hold | undefined;
  /** Set once the transaction keeps the key until its end. Resolves when the transaction is ready for queries that rely on the lock. */
  keeping: Promise<void> | undefined;
}

/**
 * Finds the node of a manual transaction that has keys. A call that gets the transaction's query runner as an argument may not have the
 * node in its own async context.
 */
const nodesWithKeys = processGlobal('marks', () => new WeakMap<TransactionScope, ManualTransactionNode>());

/** The holds that open manual transactions are keeping until their end. */
const keptHolds = processGlobal('kept-by-hand', () => new Set<Hold>());

export class ManualTransactionNode implements TreeNode {
  readonly kind = 'mark';
  /** True until the next microtask after the node was created, so only during the synchronous code that began the transaction. */
  isFresh = true;
  private keys: Map<LockStrategy, Map<string, SharedKey>> | undefined;

  /** @param source - the data source of the transaction */
  constructor(
    readonly transaction: TransactionScope,
    readonly source: object,
    readonly isCertain: boolean,
  ) {}

  /** The node lasts while the COMMIT is under way, because borrowers can't see the transaction's writes until the COMMIT is done. */
  get isOver(): boolean {
    return !this.transaction.isOpen && !this.transaction.isEnding;
  }

  sharedKey(strategy: LockStrategy, key: string): SharedKey {
    const ofStrategy = this.keys?.get(strategy) ?? new Map<string, SharedKey>();
    const shared = ofStrategy.get(key) ?? {
      requestQueue: new TurnQueue(),
      hold: undefined,
      keeping: undefined,
    };
    (this.keys ??= new Map()).set(strategy, ofStrategy.set(key, shared));
    nodesWithKeys.set(this.transaction, this);
    return shared;
  }

  /** The shared key from which this hold was borrowed, directly or through other borrowers. Undefined if the hold came from elsewhere. */
  lenderOf({ granted }: Hold): SharedKey | undefined {
    const shared = this.keys?.get(granted.strategy)?.get(granted.key);
    return shared?.hold?.granted === granted ? shared : undefined;
  }

  /**
   * Called when a locked call sends a query through this transaction. Makes the transaction keep the call's key until the transaction ends.
   * Resolves when the query may run. Returns undefined if the call has not borrowed its hold from this node.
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
    this.recordKept(hold);
    return (shared.keeping = Promise.resolve(transaction.noteNewLock(call.label, key)));
  }

  /** Called when the transaction has begun to keep a hold for a call inside it. Later calls under this node must borrow that same hold. */
  shareKeptHold(hold: Hold): void {
    const shared = this.sharedKey(hold.granted.strategy, hold.granted.key);
    if (!this.isCertain && shared.keeping === undefined) return;
    Object.assign(shared, { hold, keeping: Promise.resolve() });
    this.recordKept(hold);
  }

  private recordKept(hold: Hold): void {
    keptHolds.add(hold);
    this.transaction.onEnd(() => void keptHolds.delete(hold));
  }
}

export function isManualNode(node: TreeNode): node is ManualTransactionNode {
  return node.kind === 'mark';
}

export function manualNodeOf(transaction: TransactionScope): ManualTransactionNode | undefined {
  return nodesWithKeys.get(transaction);
}

export function hasKeptHolds(): boolean {
  return keptHolds.size > 0;
}

export function isKeptByManual(strategy: LockStrategy, key: string): boolean {
  return [...keptHolds].some(({ granted }) => granted.strategy === strategy && granted.key === key);
}

/**
 * Called when the running code begins a manual transaction. Adds the transaction's node to the async context of the rest of that code, and
 * of everything that the code starts.
 */
export function enterManualTransaction(
  transaction: TransactionScope,
  source: object,
  isCertain: boolean,
): void {
  const outer = activeFrame();
  const manualNode = new ManualTransactionNode(transaction, source, isCertain);
  queueMicrotask(() => (manualNode.isFresh = false));
  // A synchronous loop that begins thousands of transactions would nest each node in the one before. So a new node replaces its sibling.
  const isSibling =
    outer !== undefined && isManualNode(outer.node) && outer.node.isFresh && outer.node.source === source;
  enterFrame({ outer: isSibling ? outer.outer : outer, node: manualNode });
}

/**
 * The manual transactions that code at a frame belongs to: for each data source, the innermost open one. Transactions that are begun side
 * by side, as in `Promise.all`, inherit each other's nodes, but must not share keys.
 */
export function manualNodesAround(frame: Frame | undefined): readonly ManualTransactionNode[] {
  const manualNodes: ManualTransactionNode[] = [];
  for (const node of nodesOf(frame)) {
    if (
      isManualNode(node) &&
      node.transaction.isOpen &&
      !manualNodes.some(({ source }) => source === node.source)
    )
      manualNodes.push(node);
  }
  return manualNodes;
}
