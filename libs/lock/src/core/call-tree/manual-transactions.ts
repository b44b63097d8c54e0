/**
 * Keeps locks until the end of a **manual transaction**: one that the application begins without a callback, as with
 * `queryRunner.startTransaction()` in an interceptor. No callback shows which code is inside such a transaction. So the library only learns
 * that a locked call belongs to the transaction when the call sends a query through it.
 *
 *     begin ── a call takes a key ── the call uses the transaction ── the key is kept until its end
 *                                 └─ the call ends without that ───── the key is released
 *
 * A later call for a kept key must not wait for its own transaction. So TypeORM's `startTransaction()` puts a marker, a
 * {@link ManualTransactionNode}, into the async context. The calls that see the marker share one lock per key, and run one at a time.
 * Without the marker, as with other ORMs, no key is kept.
 *
 * The marker can leak to callers that are no part of the transaction (see `enterFrame`). An `await` before the begin prevents that. There
 * was such an `await` if the query runner was connected before, or if `save()` begins the transaction. The marker is then **certain**.
 * Any other marker is only a hint:
 *
 * - A call inside another transaction doesn't reuse a kept lock.
 * - A call that reuses a kept lock, but has not used the transaction, can't join it. Its queries are rejected if they would miss the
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

/**
 * The state of one key that locked calls have requested while a transaction of `startTransaction()` is open around them. Those calls share
 * one lock.
 */
export interface SharedKey {
  /** Lets only one call at a time request the key from the store. The other calls wait here, and then reuse that call's lock. */
  readonly requestQueue: TurnQueue;
  /** The lock that the calls share. It is released when its last user is done, which is either a call or the transaction. */
  hold: Hold | undefined;
  /**
   * Set once the transaction has taken over the lock, which then lasts until the commit or rollback.
   *
   * The transaction may have read rows before it had the lock, and those rows may be outdated. This promise resolves when the library has
   * checked for that. Queries that rely on the lock await it.
   */
  keeping: Promise<void> | undefined;
}

/**
 * For each transaction begun with `startTransaction()`, the object that tracks its locks. A locked call normally finds that object in its
 * async context. This map is for a call that only gets the transaction's query runner as an argument.
 */
const nodesWithKeys = processGlobal('marks', () => new WeakMap<TransactionScope, ManualTransactionNode>());

/** The locks that open transactions of `startTransaction()` are keeping until their end. */
const keptHolds = processGlobal('kept-by-hand', () => new Set<Hold>());

export class ManualTransactionNode implements TreeNode {
  readonly kind = 'mark';
  /**
   * True from the `startTransaction()` call until the next microtask. A second transaction that begins so soon, as in a loop, runs beside
   * this transaction, and must not be treated as nested in it.
   */
  isFresh = true;
  private keys: Map<LockStrategy, Map<string, SharedKey>> | undefined;

  /**
   * Creates the marker that shows in the async context that a transaction was begun with `startTransaction()`.
   *
   * @param source - the data source of the transaction
   */
  constructor(
    readonly transaction: TransactionScope,
    readonly source: object,
    readonly isCertain: boolean,
  ) {}

  /**
   * Whether the transaction has ended. It still counts as open while the COMMIT is under way, because calls that share its locks can't see
   * its writes until the COMMIT is done.
   */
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

  /**
   * The locked calls inside this transaction share one lock per key. Given a call's lock, this returns the shared state of its key, or
   * undefined if the lock is not one of the shared ones. It makes no difference whether the call got the lock directly or through an outer
   * call.
   */
  lenderOf({ granted }: Hold): SharedKey | undefined {
    const shared = this.keys?.get(granted.strategy)?.get(granted.key);
    return shared?.hold?.granted === granted ? shared : undefined;
  }

  /**
   * Makes this transaction keep a call's lock until the commit or rollback. Called when a locked call sends a query through the
   * transaction.
   *
   * Returns a promise that resolves when the query may run. Returns undefined if the lock can't be kept, because it was not acquired for
   * sharing among this transaction's calls.
   */
  keep(call: CallNode, loan: Hold, failsWithIt: boolean): Promise<void> | undefined {
    const { transaction } = this;
    const shared = this.lenderOf(loan);
    const hold = shared?.hold;
    if (shared === undefined || hold === undefined) return undefined;
    const { key } = hold.granted;
    transaction.expectLock(call, key);
    // Rolls the transaction back if the lock is lost, or if the call exceeds `holdAtMost`. In the second case, the method may hang, and its
    // open transaction would keep the lock forever.
    if (failsWithIt) transaction.onEnd(transaction.dependOn(() => loan.signals));
    if (shared.keeping !== undefined || hold.isLost || !transaction.isOpen)
      return shared.keeping ?? Promise.resolve();
    transaction.keepUntilEnd(hold.lendTo(call, undefined, undefined), failsWithIt);
    this.recordKept(hold);
    return (shared.keeping = Promise.resolve(transaction.noteNewLock(call.label, key)));
  }

  /**
   * Called when the transaction has begun to keep a lock until its end. Makes later calls in the transaction reuse that lock, so that they
   * don't wait for their own transaction.
   */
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
 * Called when the running code begins a transaction without a callback, as with `queryRunner.startTransaction()`. Records the transaction
 * in the async context of the rest of that code, and of everything that the code starts.
 */
export function enterManualTransaction(
  transaction: TransactionScope,
  source: object,
  isCertain: boolean,
): void {
  const outer = activeFrame();
  const manualNode = new ManualTransactionNode(transaction, source, isCertain);
  queueMicrotask(() => (manualNode.isFresh = false));
  // If the same synchronous code has just begun another transaction on this data source, the new one replaces it in the async context.
  // Otherwise a loop that begins thousands of transactions would nest each in the one before.
  const isSibling =
    outer !== undefined && isManualNode(outer.node) && outer.node.isFresh && outer.node.source === source;
  enterFrame({ outer: isSibling ? outer.outer : outer, node: manualNode });
}

/**
 * Finds the open transactions in an async context that were begun with `startTransaction()`.
 *
 * Only the innermost transaction of each data source is returned. The others may belong to parallel code, such as another branch of a
 * `Promise.all`, and have only leaked into this context. Their locks must not be reused.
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
