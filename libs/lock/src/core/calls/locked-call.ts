import type { ResolvedLockOptions } from '../../contracts/lock-call-options.js';
import { LockLostError, LockNotOwnedError } from '../../contracts/lock-error.js';
import type { LeaseTransaction, LockStrategy } from '../../contracts/lock-strategy.js';
import type { LockTransactions, TransactionFence } from '../../contracts/lock-transactions.js';
import { currentFrame, livingFrame, runInside, type Frame } from '../tree/frames.js';
import type { Hold } from '../tree/hold.js';
import type { Lender } from '../tree/lending.js';
import type { Level } from '../../transactions/level.js';
import { TimeLimit } from '../tree/time-limit.js';
import { isLevelFrame, levelAround, Transaction } from '../../transactions/transaction.js';
import { Latch } from '../tree/waits.js';
import type { CallKey } from './call-keys.js';

/**
 * The life of one call. `Lease` is what its method sees of it.
 *
 *     taking ──► holding ──► done: its work has ended ──► released, by itself or by its last borrower
 *
 * - A lock is released after the commit, never before it: the next holder must read what was written.
 * - A call inside a transaction gets its keys, then its savepoint, then its turns. In another order, siblings deadlock.
 * - A lost lock ends the transaction at once, whether or not the method returns.
 */
export class LockedCall implements Lender {
  readonly kind = 'call';
  /** Where it was made. */
  outer: Frame | undefined = livingFrame();
  /** In the order in which they were taken. Empty if the work runs without a lock. */
  readonly holds: Hold[] = [];
  /** The first of its holds in each transaction that its locks are. Entering them all would overflow the stack. */
  entries: readonly Hold[] = NO_HOLDS;
  /** Its holds by key, and the normal forms of other spellings, if it has several keys. */
  private readonly holdsByKey: Map<string, Hold> | undefined;
  private normalKeys: ReadonlyMap<string, string | undefined> | undefined;
  /** Its `Lease`, made on demand. */
  view: unknown;
  private state: 'taking' | 'holding' | 'done' = 'taking';
  private result: 'none' | 'succeeded' | 'failed' = 'none';
  /** Whether one of its locks is a transaction that the release ends. */
  private endsTransaction = false;
  private running = 0;
  /** Number of writes that have begun inside it and keep its locks. */
  private writes = 0;
  /** Set while it is done, and only those writes keep its locks. */
  private afterWrites: (() => void) | undefined;
  private transaction: Transaction | undefined;
  /** Stands in the tree for the transaction of a strategy that knows nothing of the tree. */
  private standIn: Transaction | undefined;
  /** The transactions in which its work has run, and its level in each. */
  private levels: Map<Transaction, Level> | undefined;
  private timeLimit: TimeLimit | undefined;
  private combined: AbortSignal | undefined;
  private releasing: Promise<void> | undefined;
  private isFinished = false;
  private finished: Latch<void> | undefined;

  constructor(
    readonly label: string,
    /** As typed. */
    readonly keys: readonly string[],
    readonly keysToTake: readonly CallKey[],
    readonly options: ResolvedLockOptions,
    readonly isReleasedByCaller: boolean,
  ) {
    this.holdsByKey = keysToTake.length > 1 ? new Map() : undefined;
  }

  get key(): string {
    return this.keys[0] ?? '';
  }

  get isHolding(): boolean {
    return this.state === 'holding' && !this.holds.some(isEnded);
  }

  get isDone(): boolean {
    return this.isFinished;
  }

  /** Its code still has to learn of a loss. */
  get isOver(): boolean {
    return this.state === 'done' && this.isFinished && this.afterWrites === undefined && !this.isLost;
  }

  get hasFailed(): boolean {
    return this.result === 'failed';
  }

  get isLost(): boolean {
    return this.holds.some(isLost);
  }

  get signal(): AbortSignal {
    // Read each time: this is how a strategy notices that a lease is over, though its timer is late.
    const [first = new AbortController().signal, ...others] = this.holds.flatMap(({ signals }) => signals);
    return (this.combined ??= others.length === 0 ? first : AbortSignal.any([first, ...others]));
  }

  done(): Promise<unknown> {
    return this.isFinished ? Promise.resolve() : (this.finished ??= new Latch()).promise;
  }

  async outcome(): Promise<boolean> {
    await this.done();
    await this.releasing?.catch(() => (this.result = 'failed'));
    await Promise.all(this.holds.map((hold) => hold.ended()));
    return this.result !== 'failed';
  }

  lendable(strategy: LockStrategy, key: string): Hold | undefined {
    // The subscriber of an un-awaited save may want the key that the save keeps.
    if (this.state !== 'holding' && this.afterWrites === undefined) return undefined;
    const hold = this.holdFor(key);
    return hold?.granted.strategy === strategy && !hold.isEnded ? hold : undefined;
  }

  /** The hold of the normal form of a key, whose tokens rise whatever the spelling. */
  holdOf(typed: string): Hold | undefined {
    if (this.holdsByKey === undefined) return this.holdFor(typed);
    this.normalKeys ??= new Map(this.keysToTake.map(({ key, normal }) => [key, normal]));
    return this.holdFor(this.normalKeys.get(typed) ?? typed);
  }

  private holdFor(key: string): Hold | undefined {
    const hold = this.holdsByKey === undefined ? this.holds[0] : this.holdsByKey.get(key);
    return hold?.granted.key === key ? hold : undefined;
  }

  /** It has one more key, which was taken inside its {@link entries}. */
  add(hold: Hold): void {
    const { key, strategy, lease } = hold.granted;
    const { transaction } = lease;
    this.holds.push(hold);
    this.holdsByKey?.set(key, hold);
    if (transaction === undefined) return;
    const last = this.entries.findLast(({ granted }) => granted.strategy === strategy)?.granted.lease
      .transaction;
    if (last !== undefined && hold.lender === undefined && transaction.isForeign === true)
      firstInTransaction.set(transaction, firstOf(last));
    if (last === undefined || firstOf(last) !== firstOf(transaction)) this.entries = [...this.entries, hold];
  }

  /** It has all its keys. */
  hold(): void {
    this.state = 'holding';
    const { holdAtMost } = this.options;
    if (holdAtMost !== undefined && this.holds.length > 0) this.limitTime(holdAtMost);
    for (const hold of this.holds) hold.use();
    this.endsTransaction = this.holds.some(ownsTransaction);
    if (!this.needsTurns) this.timeLimit?.start();
  }

  get needsTurns(): boolean {
    return this.holds.some(needsTurn);
  }

  async takeTurns(): Promise<void> {
    for (const hold of this.holds) await hold.takeTurn();
    const frame = levelAround();
    if (frame?.node.call === this) await frame.transaction.restart(frame.node);
    this.timeLimit?.start();
  }

  /** Keeps the locks until the returned function is called, and for one `ttl` after the call at most. */
  beginWrite(): () => void {
    this.writes += 1;
    return () => {
      this.writes -= 1;
      if (this.writes === 0) this.afterWrites?.();
    };
  }

  /** Runs work inside the call, and inside the transactions that its locks are. */
  run<T>(work: () => Promise<T>): Promise<T> {
    const refusal = this.refusal();
    if (refusal !== undefined) return Promise.reject(refusal);
    return this.endsTransaction || this.isReleasedByCaller ? this.runNoted(work) : this.runJoined(work);
  }

  /** Notes how the work ended, because that decides between commit and rollback. */
  private async runNoted<T>(work: () => Promise<T>): Promise<T> {
    this.running += 1;
    try {
      const result = await this.runJoined(work);
      if (!this.isReleasedByCaller) await this.transaction?.settle(this.options.ttl);
      // The lease may have ended meanwhile, or other work may have failed.
      const refusal = this.endsTransaction ? this.refusal() : undefined;
      if (refusal !== undefined) throw refusal;
      this.result = 'succeeded';
      return result;
    } catch (error) {
      this.result = 'failed';
      throw this.explain(error);
    } finally {
      this.running -= 1;
    }
  }

  private runJoined<T>(work: () => Promise<T>): Promise<T> {
    let joined = work;
    for (const hold of this.entries.length <= 1 ? this.entries : this.entries.toReversed()) {
      const inner = joined;
      const { transaction } = hold.granted.lease;
      if (transaction !== undefined) joined = () => transaction.run(() => this.runInLock(hold, inner));
    }
    return runInside(this, joined);
  }

  /** Runs work in a lock that is a transaction: in a savepoint, unless the call has begun that transaction. */
  private runInLock<T>(hold: Hold, work: () => Promise<T>): Promise<T> {
    const entered = transactionEntered();
    if (!ownsTransaction(hold))
      return entered === undefined || this.isReleasedByCaller
        ? work()
        : entered.runCall(() => this.runIn(entered, work));
    const transaction = entered ?? (this.standIn ??= new Transaction({ begunBy: 'lock' }, this.key));
    if (this.transaction === undefined && (this.holds.length > 1 || this.timeLimit !== undefined)) {
      transaction.onEnd(transaction.dependOn(() => [this.signal]));
    }
    this.transaction ??= transaction;
    const inside = (): Promise<T> => this.runIn(transaction, work);
    return entered === undefined ? transaction.enter(inside, true) : inside();
  }

  private runIn<T>(transaction: Transaction, work: () => Promise<T>): Promise<T> {
    (this.levels ??= new Map()).set(transaction, transaction.level);
    return work();
  }

  /** The error for its caller. The loss of its lock says so if all its transactions are rolled back for certain. */
  explain(error: unknown): unknown {
    if (!(error instanceof LockLostError) || error.isRolledBack) return error;
    const levels = [...(this.levels ?? [])];
    const isOwnLoss = this.isLost || levels.some(([{ failure }]) => failure !== undefined);
    // What a user's own transactions have done is unknown.
    const isUndone = levels.every(
      ([{ link, mayBeStored }, level]) => link.source !== undefined && !mayBeStored && level.isUndone,
    );
    if (!isOwnLoss || !isUndone || (levels.length === 0 && this.options.transaction === false)) return error;
    const { reason, key, strategy } = error;
    return new LockLostError(reason, { key, strategy, cause: error, isRolledBack: true });
  }

  /** `transaction: true`: begins or joins a transaction, fences it, runs the work, and commits what it has begun. */
  async runFenced<T>(transactions: LockTransactions, work: () => Promise<T>): Promise<T> {
    const { fences, keys, signal } = this;
    const request = { dataSource: dataSourceOf(this.options), fences, keys, signal };
    let standIn: Transaction | undefined;
    let running: Promise<T> | undefined;
    let stopDepending: (() => void) | undefined;
    const runIn = async (transaction: Transaction): Promise<T> => {
      stopDepending = transaction.dependOn(() => [this.signal]);
      transaction.enlist();
      for (const hold of this.holds) hold.transaction = transaction;
      const result = await (running = this.runIn(transaction, work));
      if (transaction.queue.root.call === this) await transaction.settle(this.options.ttl);
      // Otherwise the next holder may have read already.
      this.assertHeld();
      if (!transaction.isOpen) throw transaction.failure ?? transaction.refusal();
      return result;
    };
    try {
      const result = await transactions.run(request, () => {
        const known = transactionEntered() ?? standInAround();
        if (known !== undefined) return runIn(known);
        const begun = (standIn = new Transaction({ begunBy: 'lock' }, this.key));
        return begun.complete(() => runIn(begun));
      });
      await standIn?.end(true);
      return result;
    } catch (error) {
      await standIn?.end(false);
      // The transaction may have ended before the method, whose own error wins.
      await running;
      throw error;
    } finally {
      stopDepending?.();
    }
  }

  /** The tokens to fence with. A lock that is a transaction needs none, and a token of one process means nothing to others. */
  private get fences(): readonly TransactionFence[] {
    return this.holds.flatMap(({ granted: { key, strategy, lease } }) => {
      const { scope, fencing } = strategy.traits;
      const isFence = scope === 'shared' && fencing && lease.transaction === undefined;
      return isFence && lease.token !== undefined ? [{ key, token: lease.token }] : [];
    });
  }

  assertHeld(): void {
    const loss =
      this.holds.length === 0
        ? this.notOwned(
            "runs without its lock, because the store can't be reached and whenUnavailable is 'run'",
          )
        : this.loss();
    if (loss !== undefined) throw loss;
  }

  /** Releases the locks after the method. Saves the caller a round trip where the strategy releases in the background. */
  finish(hasSucceeded: boolean): Promise<void> {
    if (!hasSucceeded) this.result = 'failed';
    const released = this.release();
    this.becomeFinished();
    return !this.endsTransaction && this.holds.every(releasesInBackground) ? Promise.resolve() : released;
  }

  /** Rejects only if the lock is a transaction that could not be committed although its work succeeded. */
  release(): Promise<void> {
    this.state = 'done';
    if (this.isReleasedByCaller) this.becomeFinished();
    return (this.releasing ??= this.endsTransaction
      ? this.commitAndRelease().catch((error: unknown) => Promise.reject(this.explain(error)))
      : this.leaveAfterWrites());
  }

  private leaveAfterWrites(): Promise<void> {
    if (this.writes === 0) return this.leaveHolds();
    const leave = (): void => {
      clearTimeout(timer);
      this.afterWrites = undefined;
      void this.leaveHolds();
    };
    const timer = setTimeout(leave, this.options.ttl);
    this.afterWrites = leave;
    return Promise.resolve();
  }

  private becomeFinished(): void {
    this.isFinished = true;
    this.outer = undefined;
    this.finished?.set();
  }

  private leaveHolds(): Promise<void> {
    const { holds, timeLimit } = this;
    // The limit also holds for un-awaited calls that borrow a lock.
    if (timeLimit !== undefined)
      void Promise.all(holds.map((hold) => hold.ended())).then(() => timeLimit.stop());
    const only = holds.length === 1 ? holds[0] : undefined;
    if (only !== undefined) return only.leave();
    return Promise.all(holds.toReversed().map((hold) => hold.leave())).then(() => undefined);
  }

  private async commitAndRelease(): Promise<void> {
    this.timeLimit?.stop();
    const own = this.holds.filter(ownsTransaction).reverse();
    try {
      if (this.result !== 'succeeded') return;
      if (this.isLost) throw this.signal.reason;
      if (this.running > 0) throw this.notOwned('was released while work inside it still ran');
      if (this.standIn !== undefined) await this.standIn.complete(() => Promise.resolve());
      for (const { granted } of own) await granted.lease.transaction?.commit();
      if (this.standIn !== undefined) await this.standIn.end(true);
    } finally {
      for (const hold of own) await hold.end();
      if (this.standIn !== undefined) await this.standIn.end(false);
      await this.leaveHolds();
    }
  }

  private limitTime(holdAtMost: number): void {
    const reason = new LockLostError(`it was held for holdAtMost, which is ${holdAtMost} ms`, {
      key: this.key,
      strategy: this.holds[0]?.granted.strategyName,
    });
    const limit = new TimeLimit(holdAtMost, reason, () => {
      for (const hold of this.holds) {
        // A transaction around the call would keep the lock for as long as the method hangs.
        const isKept = hold.lender !== undefined || hold.granted.lease.transaction?.isForeign === true;
        const around = isKept && this.outer !== undefined ? levelAround(undefined, this.outer) : undefined;
        if (this.options.whenLost === 'throw' && around?.node.isUndone === false)
          around.transaction.fail(reason);
        void hold.end();
      }
    });
    this.timeLimit = limit;
    for (const hold of this.holds) hold.timeLimits = [...hold.timeLimits, limit];
  }

  /** Why no work can run inside this call, or be committed. */
  private refusal(): Error | undefined {
    if (this.endsTransaction && this.result === 'failed') {
      return this.notOwned('is to be rolled back, because work inside it failed');
    }
    return this.holds.length === 0 ? undefined : this.loss();
  }

  private loss(): Error | undefined {
    if (this.isLost) return this.transaction?.failure ?? (this.signal.reason as Error);
    return this.isHolding ? undefined : this.notOwned('was released');
  }

  private notOwned(why: string): LockNotOwnedError {
    const { key } = this;
    return new LockNotOwnedError(`The lease of "${key}" ${why}. Take the lock again before you go on.`, {
      key,
    });
  }
}

export function dataSourceOf({ transaction }: ResolvedLockOptions): string | undefined {
  return typeof transaction === 'string' ? transaction : undefined;
}

/** Whether the release ends a transaction. A nested lock may have joined one, which ends later. */
export function ownsTransaction({ lender, granted: { lease } }: Hold): boolean {
  return lender === undefined && lease.transaction !== undefined && lease.transaction.isForeign !== true;
}

/** The transaction that a strategy or `LockTransactions` has just entered, if it knows the tree. */
function transactionEntered(): Transaction | undefined {
  const frame = currentFrame();
  return frame !== undefined && isLevelFrame(frame) && frame.joinsAllQueries ? frame.transaction : undefined;
}

function standInAround(): Transaction | undefined {
  const transaction = levelAround()?.transaction;
  return transaction?.isOpen === true && transaction.link.source === undefined ? transaction : undefined;
}

/** For a lock that joined the transaction of an earlier key of its call: the first one there. */
const firstInTransaction = new WeakMap<LeaseTransaction, LeaseTransaction>();
const firstOf = (transaction: LeaseTransaction): LeaseTransaction =>
  firstInTransaction.get(transaction) ?? transaction;

const NO_HOLDS: readonly Hold[] = [];

const isEnded = (hold: Hold): boolean => hold.isEnded;
const isLost = (hold: Hold): boolean => hold.isLost;
const needsTurn = (hold: Hold): boolean => hold.needsTurn;
const releasesInBackground = ({ granted }: Hold): boolean => granted.lease.releasesInBackground === true;
