/**
 * `transactions/tenants` ends a setting, such as a tenant, with the inner transaction that has made it. But TypeORM's hooks and query
 * runners can also make one outside any transaction, for a connection that would be their own. In a call, that is the call's connection. So:
 *
 * - `beforeTransactionStart` may only repeat a statement of the call's own start;
 * - a query runner must not replace a setting of other code, outside a transaction of its own;
 * - if it has only repeated that setting, its reset is left out;
 * - an end hook's reset for the pool is left out.
 */
import { isDeepStrictEqual } from 'node:util';
import { LockConfigurationError } from '../../../contracts/lock-error.js';
import { currentFrame, nodesOf, runInside, type TreeNode } from '../../../core/call-tree/frames.js';
import {
  changesMoreThanSettings,
  changesSettings,
  mayChangeSettings,
  type Query,
  SETTINGS,
} from '../../../sql/connection-settings.js';
import type { SqlFamily } from '../../../sql/statements.js';
import { isSlot } from '../../../transactions/state/connection-queue.js';
import type { Level } from '../../../transactions/state/level.js';
import { ownerAround } from '../../../transactions/tenants/setting-owners.js';
import { chainOf } from '../../../transactions/tenants/setting-values.js';
import type { Origin } from '../../../transactions/tenants/transaction-settings.js';
import { levelAround, type Transaction } from '../../../transactions/state/transaction.js';
import type { DataSourceRecord } from '../internals/data-source-record.js';
import { textOfQuery, type Source, type SubscriberEvent } from '../internals/private-members.js';

interface Owner {
  readonly source: DataSourceRecord;
  readonly transaction: Transaction;
  readonly family: SqlFamily;
  sendUnheard(...query: Query): Promise<unknown>;
}

/** A joined runner. */
interface Sender {
  /** Whether it has no open transaction, and is neither the main runner nor that of a query builder. */
  readonly isBare: boolean;
  readonly isReleased: boolean;
}

interface InnerHook extends TreeNode {
  isOver: boolean;
  readonly event: SubscriberEvent;
}

/** What has last changed each setting, and all who have sent that statement. */
type Changes = Map<string, { readonly query: Query; readonly senders: Set<Sender | undefined> }>;

export class HookSettings {
  /** False until the start hooks of the transaction have run. */
  hasStarted = false;
  /** True once its end hooks may run. */
  isCommitting = false;
  /** The statements with which those hooks have changed settings. The hooks of an inner transaction may repeat them. */
  private ofStart: Query[] | undefined;
  /** Per scope. The root stands for the code outside all scopes. */
  private changes: WeakMap<Level, Changes> | undefined;
  /** The root's statements, without the local settings of PostgreSQL. */
  private ofSession: Map<string, Query> | undefined;
  /** Those of them that a scope has changed for the session since. */
  private replaced: Set<string> | undefined;
  /** The runners whose reset was left out. They may only send further resets. */
  private leavers: WeakSet<Sender> | undefined;

  constructor(private readonly link: Owner) {}

  /** Whether a statement outside all scopes has made a setting that outlasts the transaction. */
  get hasSessionSettings(): boolean {
    return this.ofSession !== undefined;
  }

  get origin(): Origin {
    if (!this.hasStarted) return 'start';
    return this.isCommitting || nodesOf(currentFrame()).some(isRunningHook) ? 'hook' : 'method';
  }

  /** Tells the subscribers an event of a transaction inside the call. */
  async tellInner(event: SubscriberEvent, tell: () => Promise<void>): Promise<void> {
    const hook: InnerHook = { kind: 'step', isOver: false, event };
    await Promise.resolve(runInside(hook, tell)).finally(() => (hook.isOver = true));
  }

  /** Takes each query of the transaction. Returns the answer of one that must not be sent. */
  intercept(text: string, parameters: unknown, level?: Level, sender?: Sender): Promise<unknown> | undefined {
    const { family, transaction, source } = this.link;
    if (this.hasStarted && !(transaction.hasLocks && transaction.isOpen)) return undefined;
    const sql = textOfQuery(text);
    const isSetter = changesSettings(sql, family);
    if (sender && this.leavers?.has(sender) && (!isSetter || changesMoreThanSettings(sql, family)))
      return Promise.reject(this.refuse());
    if (!isSetter) return undefined;
    const query: Query = [sql, Array.isArray(parameters) ? parameters : []];
    const all = SETTINGS[family].namesIn(...query);
    const names = all.filter((name) => name !== undefined);
    if (!this.hasStarted) (this.ofStart ??= []).push(query);
    const scope = this.scopeAround(level ?? transaction.level);
    const cause = nodesOf(currentFrame()).find((node) => isSlot(node) || isRunningHook(node));
    const event = cause !== undefined && isRunningHook(cause) ? cause.event : undefined;
    const lastOf = (name: string): ReturnType<Changes['get']> =>
      this.changes?.get(scope)?.get(name) ?? this.changes?.get(transaction.root)?.get(name);
    // Whether this statement would replace a value that other code still relies on.
    const isOfOther = (name: string): boolean => {
      const last = lastOf(name);
      if (last === undefined || isDeepStrictEqual(last.query, query)) return false;
      return [...last.senders].some((each) => each !== sender && each?.isReleased !== true);
    };
    // Such a hook resets the tenant for the pool. That is left out, because the call goes on, and its own end hooks follow.
    if (event === 'AfterTransactionRollback' || event === 'AfterTransactionCommit')
      if (names.some(isOfOther))
        return changesMoreThanSettings(sql, family) ? Promise.reject(this.refuse()) : Promise.resolve([]);
    const isRepeated = this.ofStart?.some((each) => isDeepStrictEqual(each, query)) === true;
    if (event === 'BeforeTransactionStart' || (event === 'AfterTransactionStart' && all.length === 0))
      return isRepeated ? undefined : Promise.reject(this.refuse());
    if (all.length === 0 && scope.ownsSettings && !isRepeated) source.warnOnce(SETTING_STAYS);
    const bare = cause === undefined && sender?.isBare === true && !isRawQuery(text) ? sender : undefined;
    if (bare !== undefined && names.some(isOfOther)) {
      const hasShared = all.every((name) => name && isOfOther(name) && lastOf(name)?.senders.has(bare));
      if (!hasShared || changesMoreThanSettings(sql, family)) return Promise.reject(this.refuse());
      for (const name of names) lastOf(name)?.senders.delete(bare);
      (this.leavers ??= new WeakSet()).add(bare);
      return Promise.resolve([]);
    }
    this.noteChange(query, names, scope, bare);
    return undefined;
  }

  /** A start hook that runs again for a nested call makes that a scope for its own settings. */
  private scopeAround(level: Level): Level {
    const { root } = this.link.transaction;
    const owner = ownerAround();
    if (owner?.isStartAgain === true) return owner.settingsOf;
    return chainOf(owner?.settingsOf ?? level).find(({ ownsSettings }) => ownsSettings) ?? root;
  }

  private noteChange(query: Query, names: readonly string[], scope: Level, sender: Sender | undefined): void {
    const { family, transaction } = this.link;
    const local = SETTINGS[family].localNamesIn(...query);
    const changes: Changes = this.changes?.get(scope) ?? new Map<never, never>();
    (this.changes ??= new WeakMap()).set(scope, changes);
    for (const name of names) {
      const last = changes.get(name);
      if (last !== undefined && isDeepStrictEqual(last.query, query)) last.senders.add(sender);
      else changes.set(name, { query, senders: new Set([sender]) });
      if (local.includes(name)) continue;
      if (scope === transaction.root) (this.ofSession ??= new Map()).set(name, query);
      else if (!isDeepStrictEqual(this.ofSession?.get(name) ?? query, query))
        (this.replaced ??= new Set()).add(name);
    }
  }

  /** A runner begins its outermost transaction. */
  noteBegin(sender: Sender): void {
    if (this.leavers?.has(sender) === true) throw this.refuse();
  }

  /** Called before the COMMIT, because the call's end hooks need the tenant of its session. */
  restoreSession(): Promise<unknown> | undefined {
    const { replaced, ofSession = [], link } = this;
    if (replaced === undefined) return undefined;
    return [...ofSession]
      .filter(([name, [sql]]) => replaced.has(name) && !changesMoreThanSettings(sql, link.family))
      .reduce<Promise<unknown>>((sent, [, query]) => sent.then(() => link.sendUnheard(...query)), DONE);
  }

  /** Fails the call, because a method that catches the error would go on with another tenant, or without that work. */
  private refuse(): Error {
    const error = new LockConfigurationError(OTHER_TENANT, { key: this.link.transaction.firstKey });
    this.link.transaction.fail(error);
    return error;
  }
}

const DONE = Promise.resolve();

/** Runs a `dataSource.query()`. Unless it is given a runner, it speaks for the method, which may change its own tenant so. */
export function asRawQuery<T>([query, , runner]: Parameters<Source['query']>, send: () => T): T {
  if (runner || levelAround() === undefined || !mayChangeSettings(textOfQuery(query))) return send();
  const node = { kind: 'step' as const, isOver: false, rawQuery: query };
  return runInside(node, send);
}

/** By its text, because a wrapper of that method may use a runner of its own. */
function isRawQuery(query: string): boolean {
  return nodesOf(currentFrame()).some((node) => 'rawQuery' in node && node.rawQuery === query);
}

function isRunningHook(node: TreeNode): node is InnerHook {
  return !node.isOver && 'event' in node;
}

const OTHER_TENANT =
  'A statement that changes a setting, such as SET search_path or the tenant, was refused, and the locked call was rolled ' +
  "back. It came from a query runner or a subscriber that shares the call's connection, so the change would have " +
  'stayed for the rest of the call. Send it after await queryRunner.startTransaction(), or in a subscriber from ' +
  'afterTransactionStart(), so that it ends with that transaction. Or create and use the query runner in ' +
  'outsideLocks(() => …), where it has its own connection: see docs/edge-cases/tenants.md.';

const SETTING_STAYS =
  "A transaction inside a transactional call has changed a setting that the library can't put back. That transaction is only a " +
  "savepoint on the call's connection, so the change stays for the rest of the call: see docs/edge-cases/tenants.md.";
