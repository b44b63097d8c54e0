/**
 * A **hold** is one call's right to a key. Nested calls borrow the hold, so that they don't wait for their own caller. The last call to
 * leave releases the lock.
 *
 * `reentrancy.ts` decides which hold a call borrows. To follow the life of a hold, read `lendTo`, `takeTurn`, `leave` and `endNow`.
 */
import { LockConfigurationError } from '../../contracts/lock-error.js';
import {
  isLost,
  releaseLease,
  type LockStrategy,
  type StrategyLease,
} from '../../contracts/lock-strategy.js';
import { runAsStoreRequest, type TreeNode } from './frames.js';
import type { TimeLimit } from './hold-at-most-timer.js';
import { TurnQueue, type TurnTaker, type TurnOptions } from './turn-queue.js';
import { Latch } from '../../utils/promises.js';

/** A lock that a store has granted. The call that acquired the lock and all nested calls that reuse it share this object. */
export interface GrantedLock {
  readonly key: string;
  readonly lease: StrategyLease;
  readonly strategy: LockStrategy;
  readonly strategyName: string;
  readonly limit: number | undefined;
}

/** A database transaction that relies on a lock. The lock's holder uses this interface to release the lock only after the commit. */
export interface PendingCommit {
  /** Whether the transaction's commit is under way. */
  readonly isEnding: boolean;
  /** Resolves once it is known whether the transaction was committed or rolled back. */
  decided(): Promise<void>;
  /**
   * Milliseconds since the transaction's last query, for the warning about a stalled transaction. Undefined unless the code inside the
   * transaction could be stuck in a query that the library can't see, such as one on another connection.
   */
  readonly stalledFor?: number | undefined;
  /**
   * Text for warnings. `handle` says what the application should send its queries through in this ORM, such as "the manager of that
   * transaction".
   */
  readonly wording?: { readonly handle: string };
}

export interface HoldListener {
  /** Called once, when a call or transaction has given up its key. `failure` is set if the store did not confirm the release. */
  ended(failure?: { readonly error: unknown }): void;
}

/**
 * One call's or transaction's use of a lock. The lock was either acquired from the store, or is reused from an outer call or transaction
 * that has it already. The states are:
 *
 *     held ──► left: the call is done, but its nested calls still use the lock ──► ended: released, or the next nested call gets the key
 */
export class Hold implements TurnTaker {
  /**
   * How many nested calls may reuse an outer call's lock at the same time, from this call's option `limit`. Undefined if this call must run
   * alone.
   */
  turnLimit: number | undefined;
  /** The `holdAtMost` timers that end this call's right to the key: its own timer, and those of the outer calls whose lock it reuses. */
  timeLimits: readonly TimeLimit[];
  /** The database transaction that relies on this lock. The lock is not released while that transaction is being committed. */
  transaction: PendingCommit | undefined;
  listener: HoldListener | undefined;
  /** Called if the call gives up this lock without having run its method, for example because it could not get another of its keys. */
  onUnused: (() => void) | undefined;
  /** The queue that makes nested calls which reuse this lock run one at a time. */
  turns: TurnQueue | undefined;
  /**
   * Makes exclusive calls run one at a time when they are made inside parallel calls. For example, a method holds a key, and makes two
   * nested calls for that key with `limit: 2`, which run in parallel. If each of the two calls an exclusive method for the key, those
   * exclusive calls wait in this queue.
   */
  private upgrades: TurnQueue | undefined;
  /** The queue in which this nested call waits until parallel calls that reuse the same outer lock are done. */
  private queue: TurnQueue | undefined;
  /**
   * How long and with which signal this nested call will wait for parallel calls that reuse the same outer lock. Cleared once {@link
   * takeTurn} has begun that wait.
   */
  private turnOptions: TurnOptions | undefined;
  private borrowers: Set<Hold> | undefined;
  /**
   * The original `Hold`, which got the lock from the store. For a nested call that reuses an outer lock, that is the outermost `Hold` of
   * the lock. Otherwise it is this object itself.
   */
  readonly first: Hold;
  private isLeft = false;
  private isUsed = false;
  private ending: Promise<void> | undefined;
  private hasEnded: Latch<void> | undefined;

  constructor(
    readonly granted: GrantedLock,
    public owner: TreeNode,
    readonly lender?: Hold,
  ) {
    this.first = lender?.first ?? this;
    this.timeLimits = lender?.timeLimits ?? NO_LIMITS;
    if (lender !== undefined) (lender.borrowers ??= new Set()).add(this);
  }

  get isEnded(): boolean {
    return this.ending !== undefined || this.first.ending !== undefined;
  }

  get isLost(): boolean {
    return isLost(this.granted.lease) || this.timeLimits.some(isOverdue);
  }

  /**
   * Whether releasing this lock must also end a database transaction, because `typeormLock()` has begun one to take the lock in. False if
   * the lock was taken in an outer transaction (`isForeign`), which ends later.
   */
  get ownsTransaction(): boolean {
    const { transaction } = this.granted.lease;
    return this.lender === undefined && transaction !== undefined && transaction.isForeign !== true;
  }

  /**
   * The abort signals of the lease and of the `holdAtMost` timers. One of them aborts when the lock is lost. Reading them also lets the
   * strategy notice that its lease has expired, even if the strategy's timer is late.
   */
  get signals(): readonly AbortSignal[] {
    const signals = [this.granted.lease.signal];
    for (const { signal } of this.timeLimits) signals.push(signal);
    return signals;
  }

  /**
   * Throws if a nested call wants a lower `limit` than the lock is held with, such as an exclusive call inside a shared one. The nested
   * call would wait for its own caller.
   *
   * @throws {LockConfigurationError}
   */
  checkReentry(wanted: number | undefined): void {
    const { key, limit: held } = this.granted;
    if ((wanted ?? 1) >= (held ?? 1)) return;
    throw new LockConfigurationError(
      `"${key}" can't be locked with ${limitText(wanted)} by a call whose caller or transaction holds it with ${limitText(held)}: ` +
        `the call would wait for itself. Take the lock with ${limitText(wanted)} first, or call it when the other lock is released.`,
      { key },
    );
  }

  /**
   * Lets a nested call or transaction reuse this lock, and returns a new `Hold` for that borrower. The lock stays held until the borrower
   * is done. With `turnOptions`, the borrower waits for parallel borrowers of the same key. Without them, it runs at once.
   */
  lendTo(owner: TreeNode, limit: number | undefined, turnOptions: TurnOptions | undefined): Hold {
    this.checkReentry(limit);
    if (this.isLost) for (const signal of this.signals) signal.throwIfAborted();
    const loan = new Hold(this.granted, owner, this);
    this.turns ??= new TurnQueue();
    const isShared = limit !== undefined && (this.turnLimit ?? this.granted.limit) !== undefined;
    if (turnOptions === undefined || (isShared && turnOptions.isHeldByCaller)) {
      loan.turns = this.turns;
      loan.turnLimit = this.turnLimit;
      return loan;
    }
    // Decides whether the nested call may run in parallel with other calls that reuse this lock:
    // - If this lock is exclusive, nested calls with the option `limit` may run together, up to their limit.
    // - If a transaction holds this lock with a `limit`, the transaction's calls run one at a time. The store has given the whole
    //   transaction only one of the `limit` places.
    loan.turnLimit = isShared ? undefined : limit;
    if (loan.turnLimit !== undefined) loan.turns = this.upgrades ??= new TurnQueue();
    loan.queueAt(this.turns, turnOptions);
    return loan;
  }

  queueAt(queue: TurnQueue, turnOptions: TurnOptions): void {
    if (this.queue !== undefined) this.queue.wanted -= 1;
    queue.wanted += 1;
    this.queue = queue;
    this.turnOptions = turnOptions;
  }

  get needsTurn(): boolean {
    return this.turnOptions !== undefined;
  }

  async takeTurn(): Promise<void> {
    const { queue, turnOptions } = this;
    if (queue === undefined || turnOptions === undefined) return;
    this.turnOptions = undefined;
    await queue.enter(this, turnOptions, () => this.signals);
    if (this.ending !== undefined) queue.leave(this);
  }

  users(): readonly TreeNode[] {
    return this.withBorrowers().flatMap((hold) => (hold.isLeft ? [] : [hold.owner]));
  }

  /** Records that the call has got all its locks, and will run. Only then does `holdAtLeast` keep the key blocked after the release. */
  markUsed(): void {
    this.first.isUsed = true;
    this.onUnused = undefined;
  }

  /**
   * Called when the call or transaction that has the key is done. The key is given up at once, unless nested calls still use it, or a
   * commit is under way. Never rejects.
   */
  leave(): Promise<void> {
    this.isLeft = true;
    this.onUnused?.();
    if (this.borrowers !== undefined && this.borrowers.size > 0) return Promise.resolve();
    return this.transaction?.isEnding === true ? this.end() : (this.ending ??= this.endNow());
  }

  /**
   * Gives up the key by force, even if nested calls are still using it. If a transaction that relies on the key is being committed, this
   * waits for the commit first, so that the key's next holder reads those writes.
   */
  end(): Promise<void> {
    const commits: Promise<void>[] = [];
    for (const { transaction } of this.withBorrowers())
      if (transaction?.isEnding === true) commits.push(transaction.decided());
    return (this.ending ??=
      commits.length === 0 ? this.endNow() : Promise.all(commits).then(() => this.endNow()));
  }

  /** Resolves when the key has been given up: released in the store, or returned to the outer call that it was borrowed from. */
  ended(): Promise<void> {
    return this.ending ?? (this.hasEnded ??= new Latch()).promise;
  }

  private notifyEnded(failure?: { readonly error: unknown }): void {
    this.listener?.ended(failure);
    this.hasEnded?.set();
  }

  private withBorrowers(): readonly Hold[] {
    const holds: Hold[] = [this];
    for (const { borrowers = [] } of holds) for (const borrower of borrowers) holds.push(borrower);
    return holds;
  }

  private endNow(): Promise<void> {
    const { lender, queue } = this;
    if (queue !== undefined) {
      queue.wanted -= 1;
      queue.leave(this);
    }
    if (lender !== undefined) return this.returnToLender(lender);
    return runAsStoreRequest(() => releaseLease(this.granted.lease, this.isUsed)).then(
      () => this.notifyEnded(),
      (error: unknown) => this.notifyEnded({ error }),
    );
  }

  private async returnToLender(lender: Hold): Promise<void> {
    lender.borrowers?.delete(this);
    // An outer call can finish while un-awaited nested calls still use its lock. The last nested call to finish then releases the lock. It
    // does so in a later microtask, because a long chain of such calls would otherwise overflow the stack.
    if (lender.isLeft) await Promise.resolve().then(() => lender.leave());
    this.notifyEnded();
  }
}

const NO_LIMITS: readonly TimeLimit[] = [];

function isOverdue({ signal }: TimeLimit): boolean {
  return signal.aborted;
}

function limitText(limit: number | undefined): string {
  return limit === Infinity ? 'shared: true' : `limit: ${limit ?? 1}`;
}
