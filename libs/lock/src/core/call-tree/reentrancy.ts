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
 * 1. `addItem` meets the transaction first. The transaction borrows `cart:7` from `checkout`, and **lends** it on to `addItem`. The
 *    store is not asked.
 * 2. The first `reserve` meets the transaction too, but no caller has `stock:42`. So the store grants it. The transaction **keeps**
 *    that hold until its end, because the next holder must read what `reserve` has written.
 * 3. The second `reserve` borrows the kept hold. It waits for its **turn**, which comes when the first `reserve` is done.
 * 4. The transaction commits. That releases `stock:42`, and leaves `cart:7` to `checkout`.
 *
 * A manual transaction, begun by `startTransaction()`, has no callback and so no frame. Its **mark** stands in the frames instead, and
 * the calls under the mark **share** one hold per key. A lock of `typeormLock()` lives in the transaction, so the database keeps it.
 */
import type { LockStrategy } from '../../contracts/lock-strategy.js';
import { processGlobal } from '../../utils/process-global.js';
import type { CallNode, Frame, TreeNode } from './frames.js';
import { Hold, type Granted, type HoldListener } from './hold.js';
import {
  isManualNode,
  manualNodeOf,
  manualNodesAround,
  type ManualTransactionNode,
  type SharedKey,
} from './manual-transactions.js';
import { isThrottled, startThrottle } from './minimum-holds.js';
import { isScopeFrame, type ScopeFrame, type TransactionScope } from './transaction-scope.js';
import { busyInTransaction, TurnQueue, type TurnTaker, type TurnOptions } from './turn-queue.js';

/** A call, as the calls inside it see it. */
export interface Lender extends CallNode {
  /** Its hold of a key, if a nested call may borrow that now. */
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
  /** The frame of its caller. */
  readonly frame: Frame | undefined;
  /** Set once a transaction around the call asks for it. */
  readonly askedBy?: TransactionScope;
  /** Gets the result of the release, if a transaction keeps the lock beyond the call. */
  readonly releaseListener: HoldListener;
  askStore(): Promise<Granted>;
}

/** The hold of the innermost call that has a key. */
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
 * Gets a key from the nearest call that has it, or else from the store. The hold may still need its turn. An open transaction
 * on the way keeps the key until its end, because the next holder must read what was written. A new lock with `limit` or `shared`
 * is kept only by a transaction that a locked call began.
 */
export async function acquireNested(
  innermost: Frame | undefined,
  wish: NestedKeyRequest,
  owner: TreeNode = wish.call,
): Promise<Hold> {
  for (let frame = innermost; frame !== undefined; frame = frame.outer) {
    const lender = lendableAt(frame, wish.strategy, wish.turn.key);
    if (lender !== undefined) return lend(lender, owner, wish);
    if (isScopeFrame(frame) && frame.isEntry && keeps(frame.transaction, wish))
      return keep(frame, wish, owner);
    const { node, outer } = frame;
    if (isManualNode(node) && shares(node, wish))
      return share(node, wish, owner, (shared) => acquireForManualNode(shared, outer, wish, owner));
  }
  // With `limit` or `shared` too, each call that comes here gets its own lease, signal and fencing token.
  return new Hold(await wish.askStore(), owner);
}

/** `holdAtLeast` counts for a key that a transaction lends, but not for one that a caller holds. */
function lend(lender: Hold, owner: TreeNode, { call, limit, holdAtLeast, turn }: NestedKeyRequest): Hold {
  if (turn.isLent) return lender.lendTo(owner, limit, call.isReleasedByCaller ? undefined : turn);
  const { granted } = lender;
  if (isThrottled(granted, turn.waitTime, limit)) throw busyInTransaction(turn, 0);
  const loan = lender.lendTo(owner, limit, turn);
  // At once, because a parallel call may come next. A call that misses another of its keys never runs, and takes it back.
  if (holdAtLeast > 0 && limit !== Infinity) loan.ifUnused = startThrottle(granted, holdAtLeast);
  return loan;
}

/** Whether a transaction keeps the wanted lock until its end. */
function keeps(transaction: TransactionScope, wish: NestedKeyRequest): boolean {
  if (!transaction.isOpen) return false;
  if (keptLocks.get(transaction)?.get(wish.strategy)?.get(wish.turn.key)?.hold !== undefined) return true;
  // These calls borrow the key without an exclusive turn, so there is no turn to keep.
  if (wish.turn.isLent && (wish.call.isReleasedByCaller || wish.limit !== undefined)) return false;
  return wish.limit === undefined || transaction.begunBy === 'lock';
}

/** Gets a key for a call inside a transaction. The transaction takes it once, and lends it to each such call. */
async function keep(frame: ScopeFrame, wish: NestedKeyRequest, owner: TreeNode): Promise<Hold> {
  const { transaction } = frame;
  const { call, turn, strategy } = wish;
  const kept = keptLockOf(transaction, wish);
  transaction.expectLock(call, turn.key);
  if (!turn.isLent && turn.waitTime === 0 && kept.turns.wanted > 0) throw busyInTransaction(turn, 0);
  if (kept.hold !== undefined) return lend(kept.hold, owner, wish);
  const asker: TurnTaker = { sharing: undefined, users: () => [call] };
  // A lock of `typeormLock()` ends with the rollback of a nested transaction around its call. So each such call asks the store itself.
  const asksAlone = turn.isLent || strategy.locksInTransaction !== true;
  if (asksAlone && !kept.asking.tryEnter(asker)) await kept.asking.enter(asker, turn, () => []);
  try {
    if (!transaction.isOpen) return await acquireNested(frame.outer, wish, owner);
    return kept.hold === undefined ? await takeFor(frame, kept, wish, owner) : lend(kept.hold, owner, wish);
  } finally {
    kept.asking.leave(asker);
  }
}

/** Gets the key for a transaction that doesn't have it yet, and lends it to the owner. */
async function takeFor(
  frame: ScopeFrame,
  kept: KeptLock,
  wish: NestedKeyRequest,
  owner: TreeNode,
): Promise<Hold> {
  const { transaction } = frame;
  const hold = await obtainFor(frame, wish, owner);
  const inDatabase = hold.lender === undefined ? hold.granted.lease.transaction : undefined;
  try {
    if (inDatabase === undefined) await hold.takeTurn();
    const hadOtherHolder = !wish.turn.isLent || (hold.lender?.turns?.passedAt ?? 0) > transaction.begunAt;
    // A test double has no holder on another connection, and the test may have one transaction for all its calls.
    if (transaction.isOpen && hadOtherHolder && !kept.isKnown && wish.strategy.isOfTest !== true)
      await transaction.noteNewLock(wish.turn.label, wish.turn.key);
    kept.isKnown = true;
  } catch (error) {
    await hold.leave();
    throw error;
  }
  // The database itself keeps a lock that lives in a transaction.
  if (inDatabase?.isForeign === true) hold.queueAt(kept.turns, wish.turn);
  if (inDatabase !== undefined || !transaction.isOpen) return hold;
  kept.hold = hold;
  hold.turns = kept.turns;
  hold.listener = wish.releaseListener;
  transaction.keepUntilEnd(hold, !wish.ignoresLoss || transaction.begunBy === 'lock');
  const mark =
    manualNodeOf(transaction) ??
    manualNodesAround(wish.frame).find((each) => each.transaction === transaction);
  // A caller that has lent the key still runs with it.
  if (!wish.turn.isLent) mark?.lend(hold);
  return lend(hold, owner, wish);
}

/** Whether a manual transaction keeps the wanted lock, or may come to. A lock that is a transaction has a connection of its own. */
function shares(
  mark: ManualTransactionNode,
  { frame, askedBy, limit, strategy, turn }: NestedKeyRequest,
): boolean {
  if (turn.isLent || strategy.locksInTransaction === true || !manualNodesAround(frame).includes(mark))
    return false;
  if (askedBy === undefined && limit === undefined) return true;
  const isKept = mark.sharedKey(strategy, turn.key).keeping !== undefined;
  return isKept && (askedBy === undefined || (mark.isCertain && askedBy !== mark.transaction));
}

/** Lends the hold that the calls under a mark share. If they have none, `take` gets the key, while no other of them asks for it. */
async function share(
  mark: ManualTransactionNode,
  wish: NestedKeyRequest,
  owner: TreeNode,
  take: (shared: SharedKey) => Promise<Hold>,
): Promise<Hold> {
  const { call, strategy, turn } = wish;
  const shared = mark.sharedKey(strategy, turn.key);
  const asker: TurnTaker = { sharing: undefined, users: () => [call] };
  if (!shared.asking.tryEnter(asker)) await shared.asking.enter(asker, turn, () => []);
  try {
    const { hold } = shared;
    if (hold === undefined || hold.isEnded) return await take(shared);
    if (turn.waitTime === 0 && (hold.turns?.wanted ?? 0) > 0) throw busyInTransaction(turn, 0);
    return lend(hold, owner, wish);
  } finally {
    shared.asking.leave(asker);
  }
}

/** Gets the key for the calls under a mark, and lends it to the owner. */
async function acquireForManualNode(
  shared: SharedKey,
  outer: Frame | undefined,
  wish: NestedKeyRequest,
  owner: TreeNode,
): Promise<Hold> {
  const hold = await acquireNested(outer, wish, owner);
  try {
    await hold.takeTurn();
    hold.listener = wish.releaseListener;
    Object.assign(shared, { hold, keeping: undefined });
    return lend(hold, owner, wish);
  } finally {
    void hold.leave();
  }
}

/**
 * Gets a key for a transaction, from the frames around that transaction. A manual transaction shares the key with the calls under its
 * mark. It does so even if the asking call runs outside of the mark, such as a call that was passed the query runner.
 */
function obtainFor(
  { transaction, outer }: ScopeFrame,
  wish: NestedKeyRequest,
  owner: TreeNode,
): Promise<Hold> {
  const mark = wish.turn.isLent ? undefined : manualNodeOf(transaction);
  const take = (): Promise<Hold> => acquireNested(outer, { ...wish, askedBy: transaction }, owner);
  return mark === undefined ? take() : share(mark, wish, owner, take);
}

/** A key that calls inside one transaction have wanted. */
interface KeptLock {
  /** One call at a time asks for it, and the others use its answer. */
  readonly asking: TurnQueue;
  /** The calls run with it one at a time. */
  readonly turns: TurnQueue;
  /** Undefined until it is granted, and if the lock lives in the transaction. */
  hold: Hold | undefined;
  /** Whether a call has got the key in this transaction already. Later ones skip `noteNewLock`. */
  isKnown: boolean;
}

const keptLocks = processGlobal(
  'kept-locks',
  () => new WeakMap<TransactionScope, Map<LockStrategy, Map<string, KeptLock>>>(),
);

/** Whether a transaction keeps a key until its end, or a call has asked for it on the transaction's behalf. */
export function isKeptBy(transaction: TransactionScope, strategy: LockStrategy, key: string): boolean {
  if (keptLocks.get(transaction)?.get(strategy)?.has(key) === true) return true;
  return manualNodeOf(transaction)?.sharedKey(strategy, key).keeping !== undefined;
}

function keptLockOf(transaction: TransactionScope, { strategy, turn: { key } }: NestedKeyRequest): KeptLock {
  const ofTransaction = keptLocks.get(transaction) ?? new Map<LockStrategy, Map<string, KeptLock>>();
  const ofStrategy = ofTransaction.get(strategy) ?? new Map<string, KeptLock>();
  const kept = ofStrategy.get(key) ?? {
    asking: new TurnQueue(),
    turns: new TurnQueue(),
    hold: undefined,
    isKnown: false,
  };
  keptLocks.set(transaction, ofTransaction.set(strategy, ofStrategy.set(key, kept)));
  return kept;
}
