/**
 * Manages `queryRunner.data` inside a locked method with a transaction. Multi-tenant applications keep the tenant's id there, and
 * subscribers collect events there to publish them at the commit. There are three rules:
 *
 * 1. As in TypeORM, each runner has its own `data`, and counts its own `transactionDepth`.
 * 2. If a runner has neither a transaction nor values of its own, as that of a repository, subscribers get the call's runner in its place.
 * So they collect its events on the call's runner, and publish them at the call's commit.
 * 3. Where an event could still be lost, the call fails. The messages at the end of this file name those cases.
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
 * Marks, in the async context, a `save()` or `remove()` that is called inside an application's transaction but uses another connection.
 * TypeORM automatically begins a second transaction for such a save. The application hasn't asked for that one, so the marker allows the
 * library to move the save's writes into the application's transaction.
 */
export const SAVE_BESIDE_TRANSACTION: TreeNode = { kind: 'step', isOver: false };

export function isInSaveBesideTransaction(): boolean {
  return nodesOf(currentFrame()).includes(SAVE_BESIDE_TRANSACTION);
}

/**
 * Marks, in the async context, an ordinary `save()` or `remove()`. {@link isSaveOwnCode} uses the marker to recognise a transaction that
 * TypeORM begins for the save.
 *
 * `isOver` is true from the start, so that the library may drop the marker from long-lived contexts, such as a timer that a subscriber
 * starts.
 */
export const STANDALONE_SAVE: TreeNode = { kind: 'step', isOver: true };

/**
 * Whether the running code is TypeORM's own `save()` or `remove()`, and not code of the application.
 *
 * The patched `startTransaction()` stores each new transaction in the async context. That can also change the context of outer functions by
 * accident. It can't if `save()` has begun the transaction, so the library then trusts the stored transaction.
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
  // Returns the object whose `data` the running code must see: that of the innermost running `save()`, or else the runner's own. The `data`
  // of an outer save is never used. That matches plain TypeORM, where a `save()` that a subscriber calls on a repository doesn't inherit
  // the outer save's `data`.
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
