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
   * A copy of `data` of the runner that took the connection, from before any subscriber has run, so it contains no collected events.
   * Undefined if the application's wrappers have stored nothing there.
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
   * Records the values that a wrapper of `connect()` adds to `data`. The application's own runner may connect only during its BEGIN, which
   * is between `beforeTransactionStart` and `afterTransactionStart`.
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
   * Creates the `data` of a runner that is created inside a locked method. It starts from the `data` of a throwaway runner that has passed
   * the application's wrappers of `createQueryRunner()`. Only a new runner shows whether those wrappers give each runner new objects, or
   * give all runners the same ones.
   */
  newData(): object {
    if (this.wrapperValues === undefined) return {};
    const data = (this.source.sampleRunner()?.data ?? {}) as Data;
    for (const [name, value] of Object.entries(this.wrapperValues)) if (!(name in data)) data[name] = value;
    return data;
  }

  /**
   * Called before `beforeTransactionStart` of a `runner` that begins a transaction inside a locked method. Copies to it the properties that
   * the application has added to `host`, the runner that has the connection. Objects are left out, because they may be lists of events.
   */
  passProperties(host: Runner, runner: Runner): void {
    copyValues(host, runner, this.properties);
  }

  /**
   * Called after `afterTransactionStart` of a runner inside a locked method. Copies the values that its `data` still lacks from the runner
   * that has the connection. Such values come from the application's wrapper of `startTransaction()`, which has run only for that runner.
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
  /** The option `data` of the `save()`, and the runner on which subscribers find that data. */
  shown?: { readonly on: Runner; data: object } | undefined;
}

export function isSave(node: TreeNode): node is RunningSave {
  return node.kind === 'step' && 'hasWritten' in node;
}

/**
 * Marks the async context of a `save()` or `remove()` that begins its own transaction on another connection, while its code is inside a
 * transaction that the application began.
 */
export const SAVE_BESIDE_TRANSACTION: TreeNode = { kind: 'step', isOver: false };

export function isInSaveBesideTransaction(): boolean {
  return nodesOf(currentFrame()).includes(SAVE_BESIDE_TRANSACTION);
}

/**
 * Marks the async context of a `save()` or `remove()` that may begin its own transaction, and for which {@link SAVE_BESIDE_TRANSACTION}
 * doesn't apply. `isOver` is true from the start, so that timers which subscribers start don't keep this marker in their context.
 */
export const STANDALONE_SAVE: TreeNode = { kind: 'step', isOver: true };

/**
 * Whether the running code is TypeORM's own code of a `save()` or `remove()` that begins its own transaction. The patched
 * `startTransaction()` records that transaction in the async context. Inside a save, that record can't leak to the application's calling
 * code.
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
  // Only the innermost running save counts. If a subscriber calls `save()` on a repository, plain TypeORM would give that save a runner of
  // its own, without the outer save's data.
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
