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

/** A locked call from which nested calls can borrow keys. */
export interface Lender extends CallNode {
  /** The call's hold on a key. Undefined if the call doesn't have the key, or can no longer lend it. */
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
  /** The frame of the code that made the call. */
  readonly frame: Frame | undefined;
  /** Set once a transaction around the call has taken over the request, in order to keep the key. */
  readonly requestedBy?: TransactionScope;
  /** Is told whether the release failed, if a transaction keeps the lock after the call has ended. */
  readonly releaseListener: HoldListener;
  acquireFromStore(): Promise<GrantedLock>;
}

/** The hold of the innermost locked call around a frame that can lend the key. Undefined if no caller holds the key. */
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
 * Borrows a key from the nearest caller that holds it, or else acquires the key from the store. The returned hold may still have to wait
 * for its turn.
 *
 * If the call is inside an open transaction, the transaction keeps the key until it ends, because the next holder must read what was
 * written. A new lock with `limit` or `shared` is kept only by a transaction that a locked call began.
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
  // Nothing around the call has the key, so the call gets its own lease, signal and fencing token, even with `limit` or `shared`.
  return new Hold(await request.acquireFromStore(), owner);
}

/** Lends a hold to a nested call. The call's `holdAtLeast` applies if a transaction keeps the key, but not if a caller holds the key. */
function lend(lender: Hold, owner: TreeNode, { call, limit, holdAtLeast, turn }: NestedKeyRequest): Hold {
  if (turn.isHeldByCaller) return lender.lendTo(owner, limit, call.isReleasedByCaller ? undefined : turn);
  const { granted } = lender;
  if (isBlockedByMinimumHold(granted, turn.waitTime, limit)) throw busyInTransaction(turn, 0);
  const loan = lender.lendTo(owner, limit, turn);
  // The minimum hold starts at once, because a parallel call may come next. If this call can't get another of its keys, it never runs, and
  // `onUnused` cancels the minimum hold.
  if (holdAtLeast > 0 && limit !== Infinity) loan.onUnused = startMinimumHold(granted, holdAtLeast);
  return loan;
}

/** Whether the transaction must keep the requested lock until the transaction ends. */
function shouldKeep(transaction: TransactionScope, request: NestedKeyRequest): boolean {
  if (!transaction.isOpen) return false;
  if (keptLocks.get(transaction)?.get(request.strategy)?.get(request.turn.key)?.hold !== undefined)
    return true;
  // A caller holds the key, and this call is an `acquire()` or has a `limit`. It takes no exclusive turn, so there is no turn to keep.
  if (request.turn.isHeldByCaller && (request.call.isReleasedByCaller || request.limit !== undefined))
    return false;
  return request.limit === undefined || transaction.begunBy === 'lock';
}

/** Gets a key for a call inside a transaction. The transaction acquires the key once, and lends it to each call that requests it. */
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
  // A lock of `typeormLock()` ends when a savepoint around its call is rolled back. So calls can't share such a lock, and each call sends
  // its own request to the store.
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

/** Acquires a key that the transaction doesn't have yet, makes the transaction keep it, and lends it to `owner`. */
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
    // `noteNewLock` guards against rows that another holder has changed. A test double has no holder on another connection, and the test
    // may run all its calls in one transaction.
    if (transaction.isOpen && hadOtherHolder && !kept.wasAcquired && request.strategy.isOfTest !== true)
      await transaction.noteNewLock(request.turn.label, request.turn.key);
    kept.wasAcquired = true;
  } catch (error) {
    await hold.leave();
    throw error;
  }
  // If the lock lives in the transaction, as with `typeormLock()`, the database keeps it until the end, so no hold must be kept here.
  if (inDatabase?.isForeign === true) hold.queueAt(kept.turns, request.turn);
  if (inDatabase !== undefined || !transaction.isOpen) return hold;
  kept.hold = hold;
  hold.turns = kept.turns;
  hold.listener = request.releaseListener;
  transaction.keepUntilEnd(hold, !request.ignoresLoss || transaction.begunBy === 'lock');
  const manualNode =
    manualNodeOf(transaction) ??
    manualNodesAround(request.frame).find((each) => each.transaction === transaction);
  // A key that was borrowed from a caller is not offered to other calls under the manual transaction, because that caller still uses it.
  if (!request.turn.isHeldByCaller) manualNode?.shareKeptHold(hold);
  return lend(hold, owner, request);
}

/**
 * Whether a call under a manual transaction must use the hold that all calls there share, because the transaction keeps the key or may keep
 * it later. Never for a lock that is itself a transaction, because such a lock has its own connection.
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
 * Lends the hold that the calls under a manual transaction share. If there is no such hold yet, `take` acquires the key, while other calls
 * for the same key wait.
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

/** Acquires a key from outside a manual transaction, stores the hold for all calls under that transaction, and lends it to `owner`. */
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
 * Gets a key for a transaction from the frames around that transaction, or from the store. A manual transaction shares the key with the
 * calls under its node, even if the requesting call is not under that node, such as a call that was passed the query runner.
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
  /** Only one call at a time requests the key from the store. The other calls wait here, and then borrow the transaction's hold. */
  readonly requestQueue: TurnQueue;
  /** Lets the transaction's calls for this key run one at a time. */
  readonly turns: TurnQueue;
  /** Undefined until the key is granted. Stays undefined if the database itself keeps the lock, as with `typeormLock()`. */
  hold: Hold | undefined;
  /** Whether a call in this transaction has already got the key. Later calls skip `noteNewLock`. */
  wasAcquired: boolean;
}

const keptLocks = processGlobal(
  'kept-locks',
  () => new WeakMap<TransactionScope, Map<LockStrategy, Map<string, KeptLock>>>(),
);

/** Whether a transaction keeps a key until its end, or a call inside the transaction has requested the key for it. */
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
