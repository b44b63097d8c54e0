/**
 * Manages `queryRunner.data` inside a locked method with a transaction. Multi-tenant applications keep the tenant's id there. Subscribers
 * collect events there, to publish them at the commit. There are three rules:
 *
 * 1. As in TypeORM, each runner has its own `data`, and counts its own `transactionDepth`.
 * 2. A repository's short-lived runner never commits, so events in its `data` would be lost. Subscribers therefore get the locked call's
 *    runner in place of any runner that has neither a transaction nor its own values in `data`.
 * 3. If an event could still be lost, the locked call fails. The error messages at the end of this file name those cases.
 */
import { currentFrame, nodesOf, type TreeNode } from '../../../core/call-tree/frames.js';
import type { DataSourceRecord } from '../internals/data-source-record.js';
import type { Runner } from '../internals/private-members.js';

export type Data = Record<PropertyKey, unknown>;

/**
 * The values, such as a tenant's id, that the application's wrappers of `createQueryRunner()` or `connect()` have put on the runner that
 * took a locked call's connection. Those wrappers don't run for the further runners that the locked method creates, so those runners
 * inherit the values from here.
 */
export class InheritedData {
  /**
   * The values, such as a tenant id, that the application's wrappers have put into `queryRunner.data` when the connection was taken. They
   * are copied before any subscriber runs, so that they include no events that subscribers collect there. Undefined if there are no values.
   */
  private wrapperValues: Data | undefined;
  private valuesAfterStart: Data | undefined;
  private properties: readonly PropertyKey[] = [];

  constructor(private readonly source: DataSourceRecord) {}

  noteBeforeHooks(host: Runner): void {
    const data = Object(host.data) as Data;
    if (data.constructor?.name !== 'Object' || Reflect.ownKeys(data).length > 0)
      this.wrapperValues = { ...data };
  }

  /**
   * Records the values, such as a tenant id, that the application's wrapper of `connect()` adds to `host.data`, so that runners inside a
   * locked method inherit them. TypeORM may call `connect()` only when it sends the BEGIN, so this compares `data` before and after that
   * statement.
   */
  noteConnect(host: Runner, begin: Promise<unknown>): void {
    const known = { ...host.data };
    const note = (): void => {
      for (const [name, value] of Object.entries({ ...host.data }))
        if (!(name in known)) (this.wrapperValues ??= {})[name] = value;
    };
    Promise.resolve(begin).then(note, note);
  }

  noteAfterHooks(host: Runner): void {
    if (this.valuesAfterStart !== undefined || this.source.dataSource.subscribers.length === 0) return;
    this.valuesAfterStart = { ...host.data };
    this.properties = Reflect.ownKeys(host);
  }

  /**
   * Returns the initial `queryRunner.data` for a runner that is created inside a locked method. It has the values, such as a tenant id,
   * that the application's wrappers put there.
   *
   * A wrapper of `createQueryRunner()` may give each runner new objects, which must not be shared. So this takes the `data` of a new
   * throwaway runner, and copies only the missing values from the runner that has the connection.
   */
  newData(): object {
    if (this.wrapperValues === undefined) return {};
    const data = (this.source.sampleRunner()?.data ?? {}) as Data;
    for (const [name, value] of Object.entries(this.wrapperValues)) if (!(name in data)) data[name] = value;
    return data;
  }

  /**
   * Copies the application's custom properties, such as `runner.tenantId`, from `host`, which has the connection, to a `runner` inside a
   * locked method. This happens before that runner's `beforeTransactionStart`, so that subscribers find them. Objects are not copied,
   * because they may be lists of collected events.
   */
  passProperties(host: Runner, runner: Runner): void {
    copyValues(host, runner, this.properties);
  }

  /**
   * Copies missing values, such as a tenant id, into the `data` of a runner that has begun a transaction inside a locked method. Call it
   * after that runner's `afterTransactionStart`.
   *
   * The application's wrapper of `startTransaction()` would normally add those values. But the wrapper has run only for the locked call's
   * outermost runner, so the values are copied from that runner.
   */
  passLateValues({ data }: Runner): void {
    if (this.valuesAfterStart !== undefined) copyValues(this.valuesAfterStart, Object(data) as Data);
  }
}

function copyValues(from: object, to: object, names: readonly PropertyKey[] = Reflect.ownKeys(from)): void {
  for (const name of names) {
    const value: unknown = name in to ? null : Reflect.get(from, name);
    if (typeof value !== 'object') Reflect.set(to, name, value);
  }
}

/**
 * A running `save()` or `remove()` that writes directly in a locked call's transaction, because its runner has begun no transaction of its
 * own.
 */
export interface RunningSave extends TreeNode {
  isOver: boolean;
  readonly runner: object;
  hasWritten: boolean;
  /** Set for `save(entity, { data })`: that `data`, and the query runner `on` which subscribers read it as `event.queryRunner.data`. */
  shown?: { readonly on: Runner; data: object } | undefined;
}

export function isSave(node: TreeNode): node is RunningSave {
  return node.kind === 'step' && 'hasWritten' in node;
}

/**
 * A marker in the async context of a `save()` or `remove()` that is called inside the application's transaction, but on another connection.
 * That happens with an injected repository.
 *
 * TypeORM begins a second transaction for such a save. The library normally never moves a write out of its transaction. The marker shows
 * that the application hasn't asked for this one, so the save's writes may be moved into the application's transaction.
 */
export const SAVE_BESIDE_TRANSACTION: TreeNode = { kind: 'step', isOver: false };

export function isInSaveBesideTransaction(): boolean {
  return nodesOf(currentFrame()).includes(SAVE_BESIDE_TRANSACTION);
}

/**
 * A marker in the async context of an ordinary `save()` or `remove()`. By this marker, {@link isSaveOwnCode} recognises that TypeORM, and
 * not the application, is beginning a transaction.
 *
 * `isOver: true` lets the library drop the marker from a context that outlives the save, such as that of a timer that a subscriber starts.
 */
export const STANDALONE_SAVE: TreeNode = { kind: 'step', isOver: true };

/**
 * Whether the running code is TypeORM's own `save()` or `remove()`, and not code of the application.
 *
 * The library needs this when it records a new transaction in the async context. If an application's helper calls `startTransaction()`, the
 * record can leak into the context of the helper's caller. That can't happen if `save()` calls it, so the library can then trust the
 * record.
 */
export function isSaveOwnCode(): boolean {
  const node = currentFrame()?.node;
  return node === STANDALONE_SAVE || node === SAVE_BESIDE_TRANSACTION;
}

const showing = new WeakSet<Runner>();

/**
 * Makes the `data` of `save(entity, { data })` appear on the runner that subscribers see. Parallel saves share that runner, so its `data`
 * becomes a getter that chooses by the async context.
 */
export function exposeSaveData(save: RunningSave, on: Runner, data: object): void {
  save.shown = { on, data };
  if (showing.has(on)) return;
  showing.add(on);
  const own = { data: on.data };
  // Returns the object whose `data` the running code must see: the innermost running `save()` if it was given `data`, or else the runner.
  // An inner save never sees the `data` of an outer save. In plain TypeORM, too, a subscriber's `repository.save()` doesn't inherit it.
  const holder = (): { data: object } => {
    const shown = nodesOf(currentFrame())
      .filter(isSave)
      .find(({ isOver }) => !isOver)?.shown;
    return shown?.on === on ? shown : own;
  };
  Object.defineProperty(on, 'data', {
    configurable: true,
    enumerable: true,
    get: () => holder().data,
    set: (value: object) => (holder().data = value),
  });
}

export const COMMIT_REPLACED =
  'your code or a library has replaced commitTransaction() on a query runner of the locked method. The real commit ' +
  'comes when the method returns, so the replacement would run too early or never. All writes were rolled back. Remove ' +
  "the replacement, and move its work, such as publishing events, to afterCommit(() => …) or a subscriber's afterTransactionCommit()";

export const WRAPPER_MISSES_DATA =
  'the locked method has created a query runner, and stored values in queryRunner.data. Your code or a library ' +
  "overrides commitTransaction() or release(), but that override runs only for the lock's own runner, and would miss " +
  'those values. All writes were rolled back. In the locked method, use dataSource.transaction((manager) => …) in ' +
  'place of dataSource.createQueryRunner()';

export const ROLLBACK_BEFORE_COMMIT =
  'a query runner has committed one transaction and rolled back the next. Subscribers hear of the real commit only ' +
  'when the locked method returns, so that rollback would also drop the events that they have collected for the ' +
  'first. All writes were rolled back. Create a new query runner for each transaction, with dataSource.createQueryRunner()';
