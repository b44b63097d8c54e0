/**
 * Observes an ORM or database client that isn't set up for `transaction: true` (it has no data layer). The library changes none of its
 * queries. It only learns when a transaction begins and ends, so that a lock inside the transaction lasts until the commit.
 */
import { AsyncLocalStorage } from 'node:async_hooks';
import { processGlobal } from '../../utils/process-global.js';
import { valuesOf } from '../../core/features/events/listener-delay.js';
import {
  addContext,
  type AmbientContext,
  type Placement,
  type PlacedCall,
} from '../../core/context/ambient-contexts.js';
import { placeIn } from '../handle-registry.js';
import { TransactionSource } from '../state/transaction-source.js';
import { Transaction } from '../state/transaction.js';
import { ormsWithLayer } from './layer-observer.js';
import type { ObservedTransaction } from './observed-transaction.js';

/**
 * Asks an ORM which transaction the running code is in. The library itself tracks the transactions that it sees begin with a callback, as
 * in `db.transaction(callback)`. This interface finds the others.
 */
export interface OrmContext {
  /**
   * Returns the outermost transaction around the running code, as the ORM reports it, or a transaction that the locked method gets in
   * `args`. Returns `'unseen'` for a transaction whose end the library can't observe, and undefined if there is no transaction.
   */
  current(args: readonly unknown[]): ObservedTransaction | 'unseen' | undefined;
  leave?<T>(work: () => T): T;
}

interface Callback {
  readonly orm: ObservedOrm;
  readonly own: ObservedTransaction;
}

const watched = processGlobal('watched-orms', () => new WeakMap<object, object>());

/**
 * Holds the ORM transactions whose callbacks are around the running code, as in `db.transaction(callback)`, the outermost first. This is a
 * separate `AsyncLocalStorage`, because a transaction enters the library's main one only when a locked call begins inside it.
 */
const callbacks = processGlobal('callbacks', () => new AsyncLocalStorage<readonly Callback[] | undefined>());

/** Keeps the locks that are taken inside an ORM's transaction until that transaction ends. */
export class ObservedOrm implements AmbientContext {
  private readonly source = new TransactionSource();
  private readonly context: OrmContext;

  private constructor(
    private readonly identity: object,
    listen: (watcher: ObservedOrm) => OrmContext,
  ) {
    this.context = listen(this);
  }

  /**
   * Starts observing the transactions of an ORM instance, unless that is done already, or the ORM has a full adapter (a data layer).
   *
   * @param identity - the object that identifies the ORM instance, also if it gets a data layer later
   * @param listen - adds the hooks to the ORM. It is called once per ORM.
   */
  static watch(identity: object, listen: (watcher: ObservedOrm) => OrmContext): void {
    if (watched.has(identity) || ormsWithLayer.has(identity)) return;
    watched.set(identity, addContext(new ObservedOrm(identity, listen)));
  }

  /**
   * Whether the ORM has meanwhile got a data layer, the full adapter that `transaction: true` needs. That adapter tracks the ORM's
   * transactions, so this class then does nothing.
   */
  get hasLayer(): boolean {
    return ormsWithLayer.has(this.identity);
  }

  /** Runs the callback of an ORM's transaction, and records in the async context that the callback's code is inside that transaction. */
  enter<T>(own: ObservedTransaction, work: () => T): T {
    const open = callbacks.getStore()?.filter((each) => !each.own.hasEnded) ?? [];
    return callbacks.run([...open, { orm: this, own }], work);
  }

  leave<T>(work: () => T): T {
    const inner = (): T => (this.hasLayer || !this.context.leave ? work() : this.context.leave(work));
    return callbacks.getStore() === undefined ? inner() : callbacks.run(undefined, inner);
  }

  /**
   * Returns a function that makes a locked call join this ORM's open transactions around the running code. The call may write in any of
   * them, so its lock is kept until they have all ended. Returns undefined if there is nothing to do.
   *
   * An event handler doesn't join the transactions of the code that has emitted the event, unless the event contains one of them.
   */
  place(args: readonly unknown[], call?: PlacedCall): Placement | undefined {
    if (this.hasLayer) return undefined;
    const around = callbacks.getStore();
    if (call?.isEvent !== true || around === undefined) return this.placeAmong(around, args, call);
    const given = this.placeAmong([], [...args, ...args.flatMap(valuesOf)], call);
    return (work) => callbacks.run(undefined, given === undefined ? work : () => given(work));
  }

  private placeAmong(
    around: readonly Callback[] | undefined,
    args: readonly unknown[],
    call: PlacedCall | undefined,
  ): Placement | undefined {
    const shown = this.context.current(args);
    if (call !== undefined) call.mayBeUnseen ||= shown === 'unseen';
    const given = shown === 'unseen' ? undefined : shown;
    if (around === undefined && given === undefined) return undefined;
    const all = new Set(around?.filter(({ orm }) => orm === this).map(({ own }) => own));
    if (given !== undefined) all.add(given);
    const placements = [...all]
      .filter((own) => !own.hasEnded && !own.isClaimed)
      .map((own) => (own.transaction ??= this.transactionOf(own)))
      .flatMap((transaction) => (transaction.frame === undefined && placeIn({ transaction })) || []);
    if (placements.length === 0) return undefined;
    return placements.reduce((outer, inner) => (work) => outer(() => inner(work)));
  }

  private transactionOf(own: ObservedTransaction): Transaction {
    const isAmong = (values: readonly unknown[]): boolean => this.context.current(values) === own;
    const { source } = this;
    const { rawLevels } = own;
    const noteNewLock = own.noteNewLock.bind(own);
    const hasWritesBeside = (): boolean => own.hasWritesBeside;
    return new Transaction({
      begunBy: 'application',
      source,
      noteNewLock,
      isAmong,
      rawLevels,
      hasWritesBeside,
    });
  }
}

/**
 * The transactions that were begun without a callback, as by `await knex.transaction()`. Maps each `tx` to the library's object that tracks
 * the transaction.
 */
export const manualTransactionsByHandle = processGlobal(
  'begun-by-hand',
  () => new WeakMap<object, ObservedTransaction>(),
);

/**
 * Keeps one transaction from being tracked twice. A wrapper such as nestjs-cls begins its transactions on a database client, and the
 * library observes both the wrapper and the client.
 *
 * Call this just before the wrapper begins a transaction. Then call the returned function inside the client's transaction callback, or with
 * the `tx` if there is no callback. From then on, only the wrapper's integration tracks that transaction.
 */
export function claimNextTransaction(): (tx: unknown) => ObservedTransaction | undefined {
  const before = callbacks.getStore();
  return (tx) => {
    const now = callbacks.getStore();
    const newest = now === before ? manualTransactionsByHandle.get(tx as object) : now?.at(-1)?.own;
    if (newest !== undefined) newest.isClaimed = true;
    return newest;
  };
}
