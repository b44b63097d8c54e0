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

/**
 * What the holder of a lock needs to know about a transaction that relies on the lock, in order to release the lock only after the commit.
 */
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
  /** How a warning names the object that sends queries into a transaction of this ORM, such as "the manager of that transaction". */
  readonly wording?: { readonly handle: string };
}

export interface HoldListener {
  /** Called once, when a call or transaction has given up its key. `failure` is set if the store did not confirm the release. */
  ended(failure?: { readonly error: unknown }): void;
}

/**
 * The right of one call or transaction to one key. The key was either acquired from the store, or borrowed from an outer call or
 * transaction that has it already.
 *
 *     held ──► left: its owner is done, borrowers still run ──► ended: released, or the next nested call gets the key
 */
export class Hold implements TurnTaker {
  /**
   * For a nested call with the option `limit` that reuses an outer lock: how many such calls may run at the same time. Undefined if this
   * call must run alone.
   */
  turnLimit: number | undefined;
  /** The `holdAtMost` timers that end this call's right to the key: its own timer, and those of the outer calls whose lock it reuses. */
  timeLimits: readonly TimeLimit[];
  /** The transaction that this lock protects. If that transaction's commit is under way, the release waits for the commit. */
  transaction: PendingCommit | undefined;
  listener: HoldListener | undefined;
  /** Called if the call gives up this lock without having run its method, for example because it could not get another of its keys. */
  onUnused: (() => void) | undefined;
  /** The queue that makes nested calls which reuse this lock run one at a time. */
  turns: TurnQueue | undefined;
  /**
   * The queue for exclusive calls that are two levels down. Nested calls with a `limit` reuse this lock in parallel. If they in turn make
   * exclusive calls for the same key, this queue makes those calls run one at a time.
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
  /** The `Hold` that got the lock from the store: this object itself, or that of the outermost call or transaction whose lock it reuses. */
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
   * Whether the lock is a database transaction that ends when this call releases the lock, as with `typeormLock()`. False if the lock has
   * joined an outer transaction (`isForeign`), which ends later.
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
    // - If the lock is exclusive, nested calls with a `limit` may run together.
    // - If a transaction holds the lock with a `limit`, its calls run one at a time, because the store counts them as one holder.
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
   * Gives up the key even if nested calls that use it are still running. Only commits that are under way are awaited, so that the next
   * holder reads their writes.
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
    // If the outer call has finished before its nested calls, the last nested call releases the outer call's lock. That happens in a later
    // microtask, because a long chain of un-awaited calls would otherwise overflow the stack.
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
