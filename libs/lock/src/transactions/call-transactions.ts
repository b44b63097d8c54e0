/** Begins or joins the transactions of one locked call, runs the call's work in them, and explains their failures. */
import { LockConfigurationError, LockLostError } from '../contracts/lock-error.js';
import {
  ADD_TRANSACTIONS,
  type LockTransactions,
  type TransactionFence,
  type TransactionRequest,
} from '../contracts/lock-transactions.js';
import type { HoldingCall } from '../core/call/holding-call.js';
import { dataSourceOf, type CallTransactions, type MethodHooks } from '../core/call/transaction-port.js';
import { currentFrame } from '../core/call-tree/frames.js';
import type { Hold } from '../core/call-tree/hold.js';
import { isCopyOfLoss, rolledBack } from './state/statement-failures.js';
import type { Level } from './state/transaction-level.js';
import { isLevelFrame, levelAround, Transaction } from './state/transaction.js';

/**
 * Manages the database transactions of one locked call. A call has a transaction through `transaction: true`, or through a strategy that
 * locks inside a transaction, such as `typeormLock()`.
 *
 * The built-in ORM adapters create a {@link Transaction} object for each transaction. A custom strategy or a custom `LockTransactions`
 * doesn't, so this class creates a **stand-in**: a `Transaction` without a connection. The stand-in keeps the locks of nested calls until
 * the commit, and makes the commit wait for those calls.
 */
export class TransactionsOfCall implements CallTransactions {
  /**
   * The database transaction in which the call holds its lock. Set only for a strategy that locks inside a transaction, such as
   * `typeormLock()`. If the call has several such locks, this is the transaction of the first.
   */
  private lockTransaction: Transaction | undefined;
  /**
   * The stand-in that is used if a custom strategy locks inside database transactions, which the library
   * can't see. It serves all locks of the call.
   */
  private standIn: Transaction | undefined;
  /**
   * For each transaction in which this locked call has run: the part that belongs to the call, which is the whole transaction or a
   * savepoint.
   */
  private readonly levels = new Map<Transaction, Level>();

  constructor(
    private readonly call: HoldingCall,
    private readonly configured: LockTransactions | undefined,
  ) {}

  get failure(): Error | undefined {
    return this.lockTransaction?.failure;
  }

  get hasWritten(): boolean {
    return this.levels.values().some(({ rows }) => rows !== 'none');
  }

  async otherRollback(): Promise<'inside' | 'around' | undefined> {
    for (const [{ root }, level] of this.levels) {
      if (level.rows === 'undone') return 'inside';
      if (level.rows === 'none') continue;
      await root.ended.promise;
      if (level.isUndone) return 'around';
    }
    return undefined;
  }

  get hooks(): MethodHooks | undefined {
    return this.levels.keys().next().value?.link;
  }

  explain(error: unknown): unknown {
    if (error instanceof LockLostError)
      return error.isRolledBack || !this.isRolledBack ? error : rolledBack(error);
    for (const [{ ending, failure }, level] of this.levels) {
      if (failure instanceof LockLostError && isCopyOfLoss(error)) return this.explain(failure);
      const loss = ending.isUndone(level) ? ending.explainAbortedError(error, this.call.keys[0]) : undefined;
      if (loss !== undefined) return loss;
    }
    return error;
  }

  /** Whether the call has lost its lock or its transaction, and the library knows that all the call's writes were rolled back. */
  private get isRolledBack(): boolean {
    const { call } = this;
    const levels = [...this.levels];
    if (levels.length === 0) return call.isLost && call.options.transaction !== false;
    const isUndone = levels.every(([{ ending }, level]) => ending.isUndone(level));
    return (
      isUndone && (call.isLost || levels.some(([{ failure, isLost }]) => isLost || failure !== undefined))
    );
  }

  async runFenced<T>(work: (layer?: MethodHooks) => Promise<T>): Promise<T> {
    const { call, configured } = this;
    if (configured === undefined) throw transactionsMissing(call.label);
    const { options } = call;
    const request = new RequestOfCall(call);
    let standIn: Transaction | undefined;
    let running: Promise<T> | undefined;
    let stopDepending: (() => void) | undefined;
    const runToCommit = async (transaction: Transaction): Promise<T> => {
      // Fails the transaction if the call loses a lock. With `typeormLock()`, which locks inside this very transaction, `runInLock` has
      // arranged that already.
      if (transaction !== this.lockTransaction || transaction === this.standIn)
        stopDepending = transaction.dependOn(() => [call.signal]);
      transaction.waitForRunningCalls();
      if (transaction.root.call === call && transaction.openSavepoints === 0)
        transaction.lastingFences = request.fences;
      for (const hold of call.holds) hold.transaction = transaction;
      const result = await (running = this.runIn(transaction, () => work(transaction.link)));
      if (transaction.root.call === call) await transaction.settle(options.ttl);
      // Check just before the commit that the call still holds its lock. If not, the next holder may have read the old rows already, so
      // these writes must not be stored.
      call.assertHeld();
      if (!transaction.isOpen) throw transaction.failure ?? transaction.refusal();
      return result;
    };
    try {
      const result = await configured.run(request, () => {
        const known = justEntered() ?? standInAround();
        if (known !== undefined) return runToCommit(known);
        const begun = (standIn = this.newStandIn());
        return begun.complete(() => runToCommit(begun));
      });
      if (standIn !== undefined) await standIn.end(true);
      return result;
    } catch (error) {
      await standIn?.end(false);
      // Waits for the locked method to end. It may still be running, because a lost lock rolls the transaction back at once. If the method
      // throws, its error replaces `error`.
      await running;
      throw error;
    } finally {
      stopDepending?.();
    }
  }

  /**
   * Runs work in the transaction of a lock such as `typeormLock()`. The work gets a savepoint, unless this call has begun the transaction.
   */
  runInLock<T>(hold: Hold, work: () => Promise<T>): Promise<T> {
    const { call } = this;
    const entered = justEntered();
    if (!hold.ownsTransaction) {
      if (entered === undefined || call.isReleasedByCaller) return work();
      return entered.runCall(() => this.runIn(entered, work));
    }
    const transaction = entered ?? (this.standIn ??= this.newStandIn());
    // Fails the transaction when the call's signal aborts. That happens if the call loses any of its locks, or runs longer than
    // `holdAtMost`. A call with one lock and no `holdAtMost` doesn't need this: that lock lives in this transaction, as with
    // `typeormLock()`, so both fail together.
    if (
      this.lockTransaction === undefined &&
      (call.holds.length > 1 || call.options.holdAtMost !== undefined)
    )
      transaction.onEnd(transaction.dependOn(() => [call.signal]));
    this.lockTransaction ??= transaction;
    const inside = (): Promise<T> => this.runIn(transaction, work);
    return entered === undefined ? transaction.enter(inside, true) : inside();
  }

  noteTurns(): Promise<void> | undefined {
    const frame = levelAround();
    return frame?.node.call === this.call ? frame.transaction.restart(frame.node) : undefined;
  }

  settle(): Promise<void> | undefined {
    return this.lockTransaction?.settle(this.call.options.ttl);
  }

  beforeRollback(): Promise<unknown> | undefined {
    if (this.levels.size === 0) return undefined;
    return Promise.all(
      this.levels.entries().map(([transaction, level]) => transaction.beforeRollback(level)),
    );
  }

  async commit(holds: readonly Hold[]): Promise<void> {
    const { standIn } = this;
    if (standIn !== undefined) await standIn.complete(() => Promise.resolve());
    for (const { granted } of holds) await granted.lease.transaction?.commit();
    if (standIn !== undefined) await standIn.end(true);
  }

  end(): Promise<void> | undefined {
    return this.standIn?.end(false);
  }

  private runIn<T>(transaction: Transaction, work: () => Promise<T>): Promise<T> {
    this.levels.set(transaction, transaction.level);
    return work();
  }

  private newStandIn(): Transaction {
    return new Transaction({ begunBy: 'lock' }, this.call.keys[0] ?? '');
  }
}

/**
 * Describes the transaction that one locked call requests from `LockTransactions.run`. `signal` is a getter, so that no `AbortSignal` is
 * created unless it is read. With `typeormLock()`, which locks inside the database transaction, the signal is not needed.
 */
class RequestOfCall implements TransactionRequest {
  /** The getter is defined on each instance, not on the prototype, so that a copy such as `{ ...request }` has the signal too. */
  static readonly #SIGNAL: PropertyDescriptor = {
    enumerable: true,
    configurable: true,
    get(this: RequestOfCall) {
      return this.#call.signal;
    },
  };

  readonly dataSource: string | undefined;
  readonly fences: readonly TransactionFence[];
  readonly keys: readonly string[];
  declare readonly signal: AbortSignal;
  readonly #call: HoldingCall;

  constructor(call: HoldingCall) {
    this.#call = call;
    this.dataSource = dataSourceOf(call.options);
    this.fences = fencesOf(call);
    this.keys = call.keys;
    Object.defineProperty(this, 'signal', RequestOfCall.#SIGNAL);
  }
}

/**
 * The fencing tokens that a locked call writes into the lock table. A token is a number that rises with each holder of a lock, so the
 * database can reject a call that has lost its lock.
 *
 * Two kinds of lock are left out. `typeormLock()` locks inside the transaction, and needs no such check. The tokens of `memoryLock()` and
 * the like mean nothing to other processes.
 */
function fencesOf({ holds }: HoldingCall): readonly TransactionFence[] {
  const fences: TransactionFence[] = [];
  for (const { granted } of holds) {
    const { key, strategy, lease } = granted;
    const { scope, fencing } = strategy.traits;
    const isFence = scope === 'shared' && fencing && lease.transaction === undefined;
    if (isFence && lease.token !== undefined) fences.push({ key, token: lease.token });
  }
  return fences;
}

/**
 * Returns the transaction that was just begun or joined for the running locked call. The library's ORM adapters put that transaction into
 * the async context. A custom strategy or a custom `LockTransactions` doesn't, so the result is then undefined.
 */
function justEntered(): Transaction | undefined {
  const frame = currentFrame();
  return frame !== undefined && isLevelFrame(frame) && frame.joinsAllQueries ? frame.transaction : undefined;
}

function standInAround(): Transaction | undefined {
  const transaction = levelAround()?.transaction;
  return transaction?.isOpen === true && transaction.link.source === undefined ? transaction : undefined;
}

function transactionsMissing(label: string): LockConfigurationError {
  return new LockConfigurationError(
    `${label} has transaction: true, but LockModule has no transactions option. ${ADD_TRANSACTIONS}`,
  );
}
