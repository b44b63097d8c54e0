/**
 * The `data` of the query runners in a transactional call. There are three rules:
 *
 * 1. As in TypeORM, each runner has its own `data`, and counts its own `transactionDepth`.
 * 2. A runner that has neither a transaction nor values of its own, such as that of a repository, speaks through the call's runner.
 *    So subscribers collect its events there, and publish them at the call's commit.
 * 3. Where an event could be lost all the same, the runner refuses. The texts below name those cases.
 */
import { currentFrame, nodesOf, type TreeNode } from '../../../core/call-tree/frames.js';
import type { DataSourceRecord } from '../internals/data-source-record.js';
import type { Runner } from '../internals/private-members.js';

export type Data = Record<PropertyKey, unknown>;

/** What the application's wrappers have put on the call's runner, such as a tenant. They don't run for joined runners, so those inherit it. */
export class InheritedData {
  /** From before any subscriber has run, so it has no events. Undefined if the wrappers have stored nothing. */
  private ofWrappers: Data | undefined;
  private afterStart: Data | undefined;
  private properties: readonly PropertyKey[] = [];

  constructor(private readonly source: DataSourceRecord) {}

  noteBeforeHooks(host: Runner): void {
    const data = Object(host.data) as Data;
    if (data.constructor?.name !== 'Object' || Reflect.ownKeys(data).length > 0)
      this.ofWrappers = { ...data };
  }

  /** The application's own runner connects during its BEGIN, between the two start hooks. */
  noteConnect(host: Runner, begin: Promise<unknown>): void {
    const known = { ...host.data };
    const note = (): void => {
      for (const [name, value] of Object.entries({ ...host.data }))
        if (!(name in known)) (this.ofWrappers ??= {})[name] = value;
    };
    Promise.resolve(begin).then(note, note);
  }

  noteAfterHooks(host: Runner): void {
    if (this.afterStart !== undefined || this.source.dataSource.subscribers.length === 0) return;
    this.afterStart = { ...host.data };
    this.properties = Reflect.ownKeys(host);
  }

  /** Only a new runner shows whether the wrappers give each runner new objects, or all of them the same. */
  newData(): object {
    if (this.ofWrappers === undefined) return {};
    const data = (this.source.sampleRunner()?.data ?? {}) as Data;
    for (const [name, value] of Object.entries(this.ofWrappers)) if (!(name in data)) data[name] = value;
    return data;
  }

  /** Before a runner's start hooks. Objects are left out, because they may be lists of events. */
  passProperties(host: Runner, runner: Runner): void {
    copyValues(host, runner, this.properties);
  }

  /** After those hooks: what only a wrapper of `startTransaction()` sets. */
  passLateValues({ data }: Runner): void {
    if (this.afterStart !== undefined) copyValues(this.afterStart, Object(data) as Data);
  }
}

function copyValues(from: object, to: object, names: readonly PropertyKey[] = Reflect.ownKeys(from)): void {
  for (const name of names) {
    const value: unknown = name in to ? null : Reflect.get(from, name);
    if (typeof value !== 'object') Reflect.set(to, name, value);
  }
}

/** A `save()` or `remove()` on a runner without a transaction of its own. */
export interface RunningSave extends TreeNode {
  isOver: boolean;
  readonly runner: object;
  hasWritten: boolean;
  /** Its option `data`, and the runner on which subscribers find that. */
  shown?: { readonly on: Runner; data: object } | undefined;
}

export function isSave(node: TreeNode): node is RunningSave {
  return node.kind === 'step' && 'hasWritten' in node;
}

/** A `save()` or `remove()` that begins its transaction by itself, beside an application's transaction. */
export const SAVE_BESIDE: TreeNode = { kind: 'step', isOver: false };

export function isInSave(): boolean {
  return nodesOf(currentFrame()).includes(SAVE_BESIDE);
}

/** Any other `save()` or `remove()` that may begin its transaction. It counts as over, so that timers of its subscribers don't keep it. */
export const SAVE_ALONE: TreeNode = { kind: 'step', isOver: true };

/** Whether the running code is that of such a `save()` itself. The mark of its begin then reaches no other code. */
export function isSaveItself(): boolean {
  const node = currentFrame()?.node;
  return node === SAVE_ALONE || node === SAVE_BESIDE;
}

const showing = new WeakSet<Runner>();

/** Shows the `data` of a `save()` on the runner that it speaks through. It goes by the async context, so parallel saves each have their own. */
export function showData(save: RunningSave, on: Runner, data: object): void {
  save.shown = { on, data };
  if (showing.has(on)) return;
  showing.add(on);
  const own = { data: on.data };
  // Only the innermost counts, because a subscriber's `save()` through a repository has a runner of its own in TypeORM alone.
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
