/**
 * With `useCLS()`, Sequelize gives a model's hooks the transaction around them. The usual hook announces its row through
 * `options.transaction.afterCommit()`, and at once if it finds no transaction.
 *
 * The transaction of a locked call can't go into the namespace, which all instances share, and which outlives the call. So the hooks
 * get a **hook handle**. Only its `afterCommit()` has an effect: a query that is given the handle goes where it would go without it.
 */
import { afterCommit } from '../../core/tree/ways-out.js';
import { carriers } from '../../transactions/carriers.js';
import type { LevelFrame } from '../../transactions/transaction.js';
import {
  namespaceOf,
  type Model,
  type Options,
  type Sequelize,
  type Transaction,
} from './sequelize-context.js';

const HOOK_HANDLE = Symbol.for('nestjs-distributed-lock:hook-handle');

/** The hooks of queries, whose last argument is their options. */
const OF_QUERIES = /Validate|Create|Update|Upsert|Destroy|Restore|Find|Count/;

/** Per pool: finds the transaction that a query of the running code joins. */
const joinedByPool = new WeakMap<object, () => Transaction | undefined>();

const wrappers = new WeakSet<object>();

/**
 * Wraps each model, because `sequelize-typescript` copies the methods of the class `Model` when it is loaded. It does so also without a
 * namespace, because an application may call `useCLS()` after its start.
 */
export function giveHandlesToHooks(sequelize: Sequelize, joined: () => Transaction | undefined): void {
  joinedByPool.set(sequelize.connectionManager, joined);
  Object.values(sequelize.models).forEach(wrapHooks);
  sequelize.addHook('afterDefine', wrapHooks);
}

function wrapHooks(model: Model): void {
  const native = model.runHooks;
  // Tests add one class to a new instance again and again.
  if (wrappers.has(native)) return;
  function runHooks(this: Model, name: unknown, ...args: unknown[]): unknown {
    const options = args.at(-1) as Options | undefined;
    // A hook may have passed its handle on, to work that has left the call.
    if (options && hasQueryHook(this, name) && (!options.transaction || hasHookHandle(options))) {
      const handle = handleFor(this);
      if (handle !== undefined || options.transaction) Reflect.set(options, 'transaction', handle);
    }
    return native.call(this, name, ...args);
  }
  wrappers.add(runHooks);
  Object.defineProperty(model, 'runHooks', { value: runHooks, writable: true, configurable: true });
}

function hasQueryHook(model: Model, name: unknown): boolean {
  if (typeof name !== 'string' || !OF_QUERIES.test(name)) return false;
  return model.hasHook(name) || model.sequelize.hasHook(name);
}

/** One per savepoint and nested call, because hooks keep lists of rows on it. */
const handles = new WeakMap<object, Transaction>();

/** Undefined if the model's queries join no locked call here. */
function handleFor({ sequelize }: Model): Transaction | undefined {
  const tx = namespaceOf(sequelize) && joinedByPool.get(sequelize.connectionManager)?.();
  const frame = tx && carriers.get(tx)?.transaction.frame;
  if (tx === undefined || frame === undefined) return undefined;
  const handle = handles.get(frame.node) ?? newHandle(tx, frame);
  handles.set(frame.node, handle);
  return handle;
}

function newHandle(tx: Transaction, { node: level, transaction }: LevelFrame): Transaction {
  const addHook = (Reflect.getPrototypeOf(tx) as Transaction).afterCommit.bind(tx);
  const members: Pick<Transaction, 'afterCommit' | 'commit' | 'rollback'> = {
    // Sequelize awaits its own hooks, so the caller does too. But it runs them also after a failed COMMIT, and never a late one.
    afterCommit: (hook) =>
      tx.finished || transaction.begunBy !== 'lock'
        ? afterCommit(() => hook(handle))
        : addHook(() => transaction.isCommitted && !level.isUndone && hook(handle)),
    // Some hooks roll back before they throw. The call ends its transaction itself.
    commit: () => Promise.resolve(),
    rollback: () => Promise.resolve(),
  };
  // The members are inherited, so that a hook can log or clone its options.
  const shared = Object.assign(Object.create(tx) as Transaction, members, { [HOOK_HANDLE]: true });
  const handle = Object.create(shared) as Transaction;
  return handle;
}

export function hasHookHandle(options: unknown): options is Options {
  const transaction = (options as Options | null | undefined)?.transaction;
  return typeof transaction === 'object' && transaction !== null && HOOK_HANDLE in transaction;
}
