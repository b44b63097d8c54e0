/**
 * Decides where a nested call gets its key: from a caller, from a transaction around it, or from the store. An example:
 *
 *     checkout()                     locks cart:7
 *     └─ transaction
 *        ├─ addItem()                wants cart:7
 *        ├─ reserve()                wants stock:42
 *        └─ reserve(), in parallel   wants stock:42
 *
 * For each key, {@link acquireNested} walks from the call outwards, frame by frame.
 *
 * 1. `addItem` meets the transaction first. The transaction borrows `cart:7` from `checkout`, and **lends** the key on to `addItem`. No
 *    request goes to the store.
 * 2. The first `reserve` meets the transaction too, but no caller has `stock:42`. So the store grants that key. The transaction **keeps**
 *    the hold until the transaction ends, because the next holder must read what `reserve` has written.
 * 3. The second `reserve` borrows the kept hold. It waits for its **turn**, which comes when the first `reserve` is done.
 * 4. The transaction commits. That releases `stock:42`, and leaves `cart:7` to `checkout`.
 *
 * A manual transaction, begun by `startTransaction()`, has no callback and so no frame. A `ManualTransactionNode` stands in the frames
 * instead, and the calls under that node **share** one hold per key. A lock of `typeormLock()` lives in the transaction, so the database
 * keeps it.
 */
import type { LockStrategy } from '../../contracts/lock-strategy.js';
import { processGlobal } from '../../utils/process-global.js';
import type { CallNode, Frame, TreeNode } from './frames.js';
import { Hold, type GrantedLock, type HoldListener } from './hold.js';
import {
  isManualNode,
  manualNodeOf,
  manualNodesAround,
  type ManualTransactionNode,
  type SharedKey,
} from './manual-transactions.js';
import { isBlockedByMinimumHold, startMinimumHold } from './hold-at-least-tracker.js';
import { isScopeFrame, type ScopeFrame, type TransactionScope } from './transaction-scope.js';
import { busyInTransaction, TurnQueue, type TurnTaker, type TurnOptions } from './turn-queue.js';

/** A locked call whose locks nested calls can reuse, without a request to the store. */
export interface Lender extends CallNode {
  /** The call's lock on a key, for a nested call to reuse. Undefined if the call doesn't have the key, or is releasing it. */
  lendable(strategy: LockStrategy, key: string): Hold | undefined;
}

/** One key that a nested call wants. */
export interface NestedKeyRequest {
  readonly call: CallNode;
  readonly strategy: LockStrategy;
  readonly limit: number | undefined;
  readonly holdAtLeast: number;
  readonly turn: TurnOptions;
  /** Whether the call has `whenLost: 'ignore'`. */
  readonly ignoresLoss: boolean;
  /** The async context of the code that made the call, which shows the locked calls and transactions around it. */
  readonly frame: Frame | undefined;
  /** The outer transaction that will take over the requested lock, and keep it until the commit or rollback. Absent if there is none. */
  readonly requestedBy?: TransactionScope;
  /** Is notified of the lock's release and of its failure, if the release happens only when an outer transaction ends. */
  readonly releaseListener: HoldListener;
  acquireFromStore(): Promise<GrantedLock>;
}

/**
 * Finds the lock on a key among the locked calls in an async context, the innermost first, so that a nested call can reuse it. Undefined if
 * no caller holds the key.
 */
export function lenderOf(
  innermost: Frame | undefined,
  strategy: LockStrategy,
  key: string,
): Hold | undefined {
  for (let frame = innermost; frame !== undefined; frame = frame.outer) {
    const hold = lendableAt(frame, strategy, key);
    if (hold !== undefined) return hold;
  }
  return undefined;
}

function lendableAt({ node }: Frame, strategy: LockStrategy, key: string): Hold | undefined {
  return isLender(node) ? node.lendable(strategy, key) : undefined;
}

function isLender(node: TreeNode): node is Lender {
  return node.kind === 'call';
}

/**
 * Gets the lock for a call that is inside another locked call or a transaction. If an outer call holds the key, its lock is reused.
 * Otherwise the key is acquired from the store. Afterwards the call may still have to wait for parallel calls that reuse the same lock
 * (`Hold.takeTurn`).
 *
 * Inside an open transaction, the lock lasts until the transaction ends, because the next holder must read what was written. A new lock
 * with `limit` or `shared` lasts that long only if a locked call has begun the transaction.
 */
export async function acquireNested(
  innermost: Frame | undefined,
  request: NestedKeyRequest,
  owner: TreeNode = request.call,
): Promise<Hold> {
  for (let frame = innermost; frame !== undefined; frame = frame.outer) {
    const lender = lendableAt(frame, request.strategy, request.turn.key);
    if (lender !== undefined) return lend(lender, owner, request);
    if (isScopeFrame(frame) && frame.isEntry && shouldKeep(frame.transaction, request))
      return acquireThroughTransaction(frame, request, owner);
    const { node, outer } = frame;
    if (isManualNode(node) && shouldShare(node, request))
      return acquireThroughManualNode(node, request, owner, (shared) =>
        acquireForManualNode(shared, outer, request, owner),
      );
  }
  // There is no outer lock to reuse, and no transaction has to keep the lock until its commit. So the call gets a lock of its own from the
  // store, even with `limit` or `shared`.
  return new Hold(await request.acquireFromStore(), owner);
}

/**
 * Lets a nested call reuse a lock that an outer call or a transaction already holds.
 *
 * The store never sees such a call, so it can't enforce the call's `holdAtLeast`. This function enforces that option if a transaction holds
 * the lock, and ignores the option if an outer locked call does.
 */
function lend(lender: Hold, owner: TreeNode, { call, limit, holdAtLeast, turn }: NestedKeyRequest): Hold {
  if (turn.isHeldByCaller) return lender.lendTo(owner, limit, call.isReleasedByCaller ? undefined : turn);
  const { granted } = lender;
  if (isBlockedByMinimumHold(granted, turn.waitTime, limit)) throw busyInTransaction(turn, 0);
  const loan = lender.lendTo(owner, limit, turn);
  // `holdAtLeast` keeps later calls in this transaction from getting the key for a while. Start that period now, before the method runs,
  // because a parallel call may request the key next. If the method never runs, as when another of its keys is busy, `onUnused` cancels the
  // period.
  if (holdAtLeast > 0 && limit !== Infinity) loan.onUnused = startMinimumHold(granted, holdAtLeast);
  return loan;
}

/** Whether the transaction must keep the requested lock until the transaction ends. */
function shouldKeep(transaction: TransactionScope, request: NestedKeyRequest): boolean {
  if (!transaction.isOpen) return false;
  if (keptLocks.get(transaction)?.get(request.strategy)?.get(request.turn.key)?.hold !== undefined)
    return true;
  // If an outer locked call holds the key, other processes are shut out anyway. The only reason left for the transaction to keep the key is
  // to make parallel nested calls wait for its commit. That reason doesn't apply to `acquire()` or to a call with `limit`, because both let
  // other nested calls run beside them.
  if (request.turn.isHeldByCaller && (request.call.isReleasedByCaller || request.limit !== undefined))
    return false;
  return request.limit === undefined || transaction.begunBy === 'lock';
}

/**
 * Gets a key for a call inside a transaction. The transaction acquires the key once, and each call that requests the key reuses that lock.
 */
async function acquireThroughTransaction(
  frame: ScopeFrame,
  request: NestedKeyRequest,
  owner: TreeNode,
): Promise<Hold> {
  const { transaction } = frame;
  const { call, turn, strategy } = request;
  const kept = keptLockOf(transaction, request);
  transaction.expectLock(call, turn.key);
  if (!turn.isHeldByCaller && turn.waitTime === 0 && kept.turns.wanted > 0) throw busyInTransaction(turn, 0);
  if (kept.hold !== undefined) return lend(kept.hold, owner, request);
  const requester: TurnTaker = { turnLimit: undefined, users: () => [call] };
  // Normally only one call in a transaction requests the key from the store, and the other calls wait here to reuse its lock.
  // `typeormLock()` is different, because it locks inside the database transaction. If the call that took the lock rolls back to its
  // savepoint, the database drops the lock. So each call sends its own request, unless an outer locked call holds the key.
  const isOnlyRequester = turn.isHeldByCaller || strategy.locksInTransaction !== true;
  if (isOnlyRequester && !kept.requestQueue.tryEnter(requester))
    await kept.requestQueue.enter(requester, turn, () => []);
  try {
    if (!transaction.isOpen) return await acquireNested(frame.outer, request, owner);
    return kept.hold === undefined
      ? await acquireAndKeep(frame, kept, request, owner)
      : lend(kept.hold, owner, request);
  } finally {
    kept.requestQueue.leave(requester);
  }
}

/**
 * Acquires a key that the transaction doesn't have yet, and makes the transaction keep it until its end. The call `owner` then uses that
 * lock.
 */
async function acquireAndKeep(
  frame: ScopeFrame,
  kept: KeptLock,
  request: NestedKeyRequest,
  owner: TreeNode,
): Promise<Hold> {
  const { transaction } = frame;
  const hold = await acquireFromOuterFrames(frame, request, owner);
  const inDatabase = hold.lender === undefined ? hold.granted.lease.transaction : undefined;
  try {
    if (inDatabase === undefined) await hold.takeTurn();
    const hadOtherHolder =
      !request.turn.isHeldByCaller || (hold.lender?.turns?.passedAt ?? 0) > transaction.begunAt;
    // The lock's previous holder may have changed rows that this transaction has already read, and `noteNewLock` checks for that. The check
    // is skipped with a test's strategy, because a test has no holder on another connection, and may run all its calls in one transaction.
    if (transaction.isOpen && hadOtherHolder && !kept.wasAcquired && request.strategy.isOfTest !== true)
      await transaction.noteNewLock(request.turn.label, request.turn.key);
    kept.wasAcquired = true;
  } catch (error) {
    await hold.leave();
    throw error;
  }
  // `typeormLock()` locks inside the database transaction, so the database itself keeps the lock until the commit or rollback. But the
  // database doesn't keep apart calls of the same transaction, so those wait for each other in an in-memory queue.
  if (inDatabase?.isForeign === true) hold.queueAt(kept.turns, request.turn);
  if (inDatabase !== undefined || !transaction.isOpen) return hold;
  kept.hold = hold;
  hold.turns = kept.turns;
  hold.listener = request.releaseListener;
  transaction.keepUntilEnd(hold, !request.ignoresLoss || transaction.begunBy === 'lock');
  const manualNode =
    manualNodeOf(transaction) ??
    manualNodesAround(request.frame).find((each) => each.transaction === transaction);
  // In a transaction begun with `startTransaction()`, lets later calls reuse this lock, so that they don't wait for their own transaction.
  // This is skipped if the lock belongs to an outer locked call, which is still using it.
  if (!request.turn.isHeldByCaller) manualNode?.shareKeptHold(hold);
  return lend(hold, owner, request);
}

/**
 * Whether a call inside a transaction of `startTransaction()` must share one lock with the transaction's other calls for the key. The
 * transaction may keep a lock until its commit. Without sharing, a second call for the key would wait for its own transaction.
 *
 * Always false with `typeormLock()`, which takes the lock on a connection of its own.
 */
function shouldShare(
  manualNode: ManualTransactionNode,
  { frame, requestedBy, limit, strategy, turn }: NestedKeyRequest,
): boolean {
  if (
    turn.isHeldByCaller ||
    strategy.locksInTransaction === true ||
    !manualNodesAround(frame).includes(manualNode)
  )
    return false;
  if (requestedBy === undefined && limit === undefined) return true;
  const isKept = manualNode.sharedKey(strategy, turn.key).keeping !== undefined;
  return (
    isKept && (requestedBy === undefined || (manualNode.isCertain && requestedBy !== manualNode.transaction))
  );
}

/**
 * Gives a call the lock that all calls inside a transaction of `startTransaction()` share for this key. If there is no such lock yet,
 * `take` acquires it, while other calls for the same key wait.
 */
async function acquireThroughManualNode(
  manualNode: ManualTransactionNode,
  request: NestedKeyRequest,
  owner: TreeNode,
  take: (shared: SharedKey) => Promise<Hold>,
): Promise<Hold> {
  const { call, strategy, turn } = request;
  const shared = manualNode.sharedKey(strategy, turn.key);
  const requester: TurnTaker = { turnLimit: undefined, users: () => [call] };
  if (!shared.requestQueue.tryEnter(requester)) await shared.requestQueue.enter(requester, turn, () => []);
  try {
    const { hold } = shared;
    if (hold === undefined || hold.isEnded) return await take(shared);
    if (turn.waitTime === 0 && (hold.turns?.wanted ?? 0) > 0) throw busyInTransaction(turn, 0);
    return lend(hold, owner, request);
  } finally {
    shared.requestQueue.leave(requester);
  }
}

/**
 * Acquires a key for the first call that wants it inside a transaction of `startTransaction()`, and stores the lock in `shared`, so that
 * the transaction's other calls can reuse it.
 */
async function acquireForManualNode(
  shared: SharedKey,
  outer: Frame | undefined,
  request: NestedKeyRequest,
  owner: TreeNode,
): Promise<Hold> {
  const hold = await acquireNested(outer, request, owner);
  try {
    await hold.takeTurn();
    hold.listener = request.releaseListener;
    Object.assign(shared, { hold, keeping: undefined });
    return lend(hold, owner, request);
  } finally {
    void hold.leave();
  }
}

/**
 * Acquires a key that a transaction will keep until it ends. Reuses the lock of an outer call or transaction, or else asks the store.
 *
 * In a transaction begun with `startTransaction()`, all calls for the key share that lock. That includes a call which only got the
 * transaction's query runner as an argument.
 */
function acquireFromOuterFrames(
  { transaction, outer }: ScopeFrame,
  request: NestedKeyRequest,
  owner: TreeNode,
): Promise<Hold> {
  const manualNode = request.turn.isHeldByCaller ? undefined : manualNodeOf(transaction);
  const take = (): Promise<Hold> => acquireNested(outer, { ...request, requestedBy: transaction }, owner);
  return manualNode === undefined ? take() : acquireThroughManualNode(manualNode, request, owner, take);
}

/** The state of one key that calls inside one transaction have requested. */
interface KeptLock {
  /** Lets only one call at a time request the key from the store. The other calls wait here, and then reuse the transaction's lock. */
  readonly requestQueue: TurnQueue;
  /** Lets the transaction's calls for this key run one at a time. */
  readonly turns: TurnQueue;
  /**
   * The transaction's lock on the key. Undefined until the key is granted. Stays undefined if the database itself keeps the lock, as with
   * `typeormLock()`.
   */
  hold: Hold | undefined;
  /**
   * Whether this transaction has had the lock before. The check whether the transaction has read outdated rows (`noteNewLock`) runs only
   * the first time that it gets the lock.
   */
  wasAcquired: boolean;
}

const keptLocks = processGlobal(
  'kept-locks',
  () => new WeakMap<TransactionScope, Map<LockStrategy, Map<string, KeptLock>>>(),
);

/** Whether a transaction holds the lock on a key until its commit or rollback, or has requested the lock in order to do so. */
export function isKeptBy(transaction: TransactionScope, strategy: LockStrategy, key: string): boolean {
  if (keptLocks.get(transaction)?.get(strategy)?.has(key) === true) return true;
  return manualNodeOf(transaction)?.sharedKey(strategy, key).keeping !== undefined;
}

function keptLockOf(transaction: TransactionScope, { strategy, turn: { key } }: NestedKeyRequest): KeptLock {
  const ofTransaction = keptLocks.get(transaction) ?? new Map<LockStrategy, Map<string, KeptLock>>();
  const ofStrategy = ofTransaction.get(strategy) ?? new Map<string, KeptLock>();
  const kept = ofStrategy.get(key) ?? {
    requestQueue: new TurnQueue(),
    turns: new TurnQueue(),
    hold: undefined,
    wasAcquired: false,
  };
  keptLocks.set(transaction, ofTransaction.set(strategy, ofStrategy.set(key, kept)));
  return kept;
}
