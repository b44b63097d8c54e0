/**
 * A **hold** is one call's right to a key. Nested calls borrow it, so that they don't wait for their own caller, and the last to leave
 * releases the lock.
 *
 * `reentrancy.ts` decides which hold a call borrows. Read `lendTo`, `takeTurn`, `leave` and `endNow`, which is the life of a hold.
 */
import { LockConfigurationError } from '../../contracts/lock-error.js';
import {
  isLost,
  releaseLease,
  type LockStrategy,
  type StrategyLease,
} from '../../contracts/lock-strategy.js';
import { runAsStoreRequest, type TreeNode } from './frames.js';
import type { TimeLimit } from './time-limit.js';
import { TurnQueue, type TurnTaker, type TurnOptions } from './turn-queue.js';
import { Latch } from '../../utils/promises.js';

/** A lock that a store has granted. Its first hold and all borrowers of that share it. */
export interface Granted {
  readonly key: string;
  readonly lease: StrategyLease;
  readonly strategy: LockStrategy;
  readonly strategyName: string;
  readonly limit: number | undefined;
}

/** What a hold needs to know of the transaction that relies on it. */
export interface PendingCommit {
  /** Whether its commit is under way. */
  readonly isEnding: boolean;
  /** Resolves when it is known whether it was committed. */
  decided(): Promise<void>;
  /** Milliseconds since its last query, while its code may be waiting for a query that the library can't see. Else undefined. */
  readonly stalledFor?: number | undefined;
  /** For messages: what its ORM sends a query through to run in it. */
  readonly wording?: { readonly handle: string };
}

export interface HoldListener {
  /** Called once. With a `failure`, the store did not confirm the release. */
  ended(failure?: { readonly error: unknown }): void;
}

/**
 * The right of one call or transaction to one key: from the store, or borrowed from a hold further out.
 *
 *     held ──► left: its owner is done, borrowers still run ──► ended: released, or its turn is passed on
 */
export class Hold implements TurnTaker {
  /** The `limit` with which it shares its turn with other borrowers. Undefined if it needs the turn alone. */
  sharing: number | undefined;
  /** The `holdAtMost` of its owner, and of the calls that it borrows from. */
  timeLimits: readonly TimeLimit[];
  /** The transaction that relies on it. */
  transaction: PendingCommit | undefined;
  listener: HoldListener | undefined;
  /** Called if it is left before {@link use}. */
  ifUnused: (() => void) | undefined;
  /** The queue in which its borrowers wait for their turns. */
  turns: TurnQueue | undefined;
  /** The queue for exclusive calls that are nested in its shared borrowers. */
  private upgrades: TurnQueue | undefined;
  /** The queue in which this hold waits for its own turn. */
  private queue: TurnQueue | undefined;
  /** How this hold will wait in that queue. Set until it has asked for its turn. */
  private wish: TurnOptions | undefined;
  private borrowers: Set<Hold> | undefined;
  /** The hold that the store has granted: itself, or the outermost lender. */
  readonly first: Hold;
  private isLeft = false;
  private isUsed = false;
  private ending: Promise<void> | undefined;
  private hasEnded: Latch<void> | undefined;

  constructor(
    readonly granted: Granted,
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

  /** Whether its lock is a transaction that its release ends. Not if it `isForeign`: then it has joined one that ends later. */
  get ownsTransaction(): boolean {
    const { transaction } = this.granted.lease;
    return this.lender === undefined && transaction !== undefined && transaction.isForeign !== true;
  }

  /** The signals of which one aborts when the lock is lost. Reading them lets a strategy notice an expired lease whose timer is late. */
  get signals(): readonly AbortSignal[] {
    const signals = [this.granted.lease.signal];
    for (const { signal } of this.timeLimits) signals.push(signal);
    return signals;
  }

  /**
   * Refuses a nested call that wants a lower `limit` than the held one, such as exclusive inside shared. It would wait for itself.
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

  /** Returns the hold of a borrower, until whose end the lock is kept. Without a wish, the borrower enters without a turn. */
  lendTo(owner: TreeNode, limit: number | undefined, wish: TurnOptions | undefined): Hold {
    this.checkReentry(limit);
    if (this.isLost) for (const signal of this.signals) signal.throwIfAborted();
    const loan = new Hold(this.granted, owner, this);
    this.turns ??= new TurnQueue();
    const isShared = limit !== undefined && (this.sharing ?? this.granted.limit) !== undefined;
    if (wish === undefined || (isShared && wish.isLent)) {
      loan.turns = this.turns;
      loan.sharing = this.sharing;
      return loan;
    }
    // Under a `limit`, the store has granted one share. Calls nested in its holder have entered above, but those that borrow it from a
    // transaction take turns. Under an exclusive lock, borrowers with a limit share a turn.
    loan.sharing = isShared ? undefined : limit;
    if (loan.sharing !== undefined) loan.turns = this.upgrades ??= new TurnQueue();
    loan.queueAt(this.turns, wish);
    return loan;
  }

  queueAt(queue: TurnQueue, wish: TurnOptions): void {
    if (this.queue !== undefined) this.queue.wanted -= 1;
    queue.wanted += 1;
    this.queue = queue;
    this.wish = wish;
  }

  get needsTurn(): boolean {
    return this.wish !== undefined;
  }

  async takeTurn(): Promise<void> {
    const { queue, wish } = this;
    if (queue === undefined || wish === undefined) return;
    this.wish = undefined;
    await queue.enter(this, wish, () => this.signals);
    if (this.ending !== undefined) queue.leave(this);
  }

  users(): readonly TreeNode[] {
    return this.withBorrowers().flatMap((hold) => (hold.isLeft ? [] : [hold.owner]));
  }

  /** Marks the lock as used, once its call has all its locks. Only then does `holdAtLeast` outlast the release. */
  use(): void {
    this.first.isUsed = true;
    this.ifUnused = undefined;
  }

  /** Called when its owner is done. It ends now, with its last borrower, or after a commit that is under way. Never rejects. */
  leave(): Promise<void> {
    this.isLeft = true;
    this.ifUnused?.();
    if (this.borrowers !== undefined && this.borrowers.size > 0) return Promise.resolve();
    return this.transaction?.isEnding === true ? this.end() : (this.ending ??= this.endNow());
  }

  /** Ends it without waiting for its borrowers. It waits for commits that are under way, so that the next holder reads their writes. */
  end(): Promise<void> {
    const commits: Promise<void>[] = [];
    for (const { transaction } of this.withBorrowers())
      if (transaction?.isEnding === true) commits.push(transaction.decided());
    return (this.ending ??=
      commits.length === 0 ? this.endNow() : Promise.all(commits).then(() => this.endNow()));
  }

  /** Resolves when it has ended. */
  ended(): Promise<void> {
    return this.ending ?? (this.hasEnded ??= new Latch()).promise;
  }

  private tellEnd(failure?: { readonly error: unknown }): void {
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
    if (lender !== undefined) return this.giveBack(lender);
    return runAsStoreRequest(() => releaseLease(this.granted.lease, this.isUsed)).then(
      () => this.tellEnd(),
      (error: unknown) => this.tellEnd({ error }),
    );
  }

  private async giveBack(lender: Hold): Promise<void> {
    lender.borrowers?.delete(this);
    // In a later step, because a long chain of un-awaited calls would overflow the stack.
    if (lender.isLeft) await Promise.resolve().then(() => lender.leave());
    this.tellEnd();
  }
}

const NO_LIMITS: readonly TimeLimit[] = [];

function isOverdue({ signal }: TimeLimit): boolean {
  return signal.aborted;
}

function limitText(limit: number | undefined): string {
  return limit === Infinity ? 'shared: true' : `limit: ${limit ?? 1}`;
}
