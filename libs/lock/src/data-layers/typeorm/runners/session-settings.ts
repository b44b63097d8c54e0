/**
 * Keeps TypeORM's subscribers and query runners from changing the session settings of a locked call's connection. In a multi-tenant
 * application, such a setting (`SET app.tenant_id`, `SET search_path`) decides whose rows the call sees.
 *
 * Subscribers and query runners expect to have a connection to themselves. But inside a locked call, they all share the call's connection.
 * A setting that is made inside an inner transaction is harmless, because `transactions/tenants` undoes it at that transaction's end. This
 * file handles the other statements, whose effect would last for the rest of the call:
 *
 * - An inner transaction's `beforeTransactionStart` may only repeat a `SET` that was already sent at the start of the locked call.
 * - A query runner without a transaction must not overwrite a setting that other code has made.
 * - Such a runner may repeat other code's `SET`. Its later `RESET` is then skipped, because the other code still needs the setting.
 * - A `RESET` in an inner transaction's `afterTransactionCommit` or `afterTransactionRollback` is skipped, too.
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
import type { SqlFamily } from '../../../sql/sql-text-analysis.js';
import { isSlot } from '../../../transactions/state/connection-queue.js';
import type { Level } from '../../../transactions/state/transaction-level.js';
import { settingsOwnerAround } from '../../../transactions/tenants/setting-owners.js';
import { settingsChainOf } from '../../../transactions/tenants/setting-values.js';
import type { Origin } from '../../../transactions/tenants/transaction-settings.js';
import { levelAround, type Transaction } from '../../../transactions/state/transaction.js';
import type { DataSourceRecord } from '../internals/data-source-record.js';
import { textOfQuery, type Source, type SubscriberEvent } from '../internals/private-members.js';

/** The transaction whose session settings are checked, with a way to send SQL on its connection. `RunnerLink` implements this. */
interface Owner {
  readonly source: DataSourceRecord;
  readonly transaction: Transaction;
  readonly family: SqlFamily;
  sendWithoutHooks(...query: Query): Promise<unknown>;
}

/**
 * The query runner through which code inside a locked method sends a statement. The runner shares the connection of the lock's transaction.
 */
interface Sender {
  /**
   * Whether this is a plain runner from `createQueryRunner()` with no open transaction. A `SET` on such a runner would stay in effect for
   * the rest of the locked call. False for a subscriber's `event.queryRunner`, and for the runner of a SELECT builder.
   */
  readonly isBare: boolean;
  readonly isReleased: boolean;
}

interface InnerHook extends TreeNode {
  isOver: boolean;
  readonly event: SubscriberEvent;
}

/**
 * For each session setting, such as `app.tenant_id`: the statement that has last changed it, and all runners that have sent that statement.
 */
type Changes = Map<string, { readonly query: Query; readonly senders: Set<Sender | undefined> }>;

/**
 * Checks the statements of one transaction that change a session setting, such as `SET app.tenant_id`. Hooks and query runners inside a
 * locked call all share the call's connection. So a statement of theirs is skipped or rejected if it would change a setting for the rest of
 * the call.
 */
export class HookSettings {
  /** False until `startTransaction()` and its hooks, such as `afterTransactionStart`, have run for the transaction. */
  hasStarted = false;
  /**
   * True once the locked call has begun to commit. From then on, statements are taken to come from hooks such as `beforeTransactionCommit`,
   * and not from the method.
   */
  isCommitting = false;
  /**
   * The statements, such as `SET app.tenant_id`, with which the application's hooks have changed settings at the start of the transaction.
   * The hooks of an inner transaction may repeat these statements.
   */
  private startStatements: Query[] | undefined;
  /**
   * Records which statement has last changed each session setting, such as `app.tenant_id`. The records are grouped by the inner
   * transaction that has made the change, because the change is undone when that transaction ends. Changes outside any inner transaction
   * are stored under the outermost one.
   */
  private changes: WeakMap<Level, Changes> | undefined;
  /**
   * For each session setting, such as `app.tenant_id`, the last statement that has set it directly in the outermost transaction. {@link
   * restoreSession} may have to send it again. PostgreSQL's `SET LOCAL` is left out, because its value ends with the transaction anyway.
   */
  private sessionStatements: Map<string, Query> | undefined;
  /**
   * The names of the session settings, such as `app.tenant_id`, that the outermost transaction has set and an inner transaction has
   * overwritten. {@link restoreSession} restores them before the COMMIT.
   */
  private replaced: Set<string> | undefined;
  /**
   * The query runners that have sent a statement such as `RESET app.tenant_id`, which the library has skipped because other code on the
   * same connection still needs the setting. Such a runner believes that the setting is gone. So its later statements are rejected, except
   * for further resets.
   */
  private runnersWithSkippedReset: WeakSet<Sender> | undefined;

  constructor(private readonly link: Owner) {}

  /** Whether the outermost transaction has made a session setting that outlasts its commit, as `SET` does and `SET LOCAL` doesn't. */
  get hasSessionSettings(): boolean {
    return this.sessionStatements !== undefined;
  }

  get origin(): Origin {
    if (!this.hasStarted) return 'start';
    return this.isCommitting || nodesOf(currentFrame()).some(isRunningHook) ? 'hook' : 'method';
  }

  /**
   * Runs the subscribers' hooks for an event of a transaction inside a locked call. The event is recorded in the async context, so that
   * {@link intercept} knows which hook has sent a `SET` or `RESET`.
   */
  async runInnerHooks(event: SubscriberEvent, hooks: () => Promise<void>): Promise<void> {
    const hook: InnerHook = { kind: 'step', isOver: false, event };
    await Promise.resolve(runInside(hook, hooks)).finally(() => (hook.isOver = true));
  }

  /**
   * Checks whether a query would change a session setting, such as a tenant id, that other code on the same connection still relies on.
   *
   * @returns undefined if the query may be sent. Otherwise the promise to return in place of the query: an empty result for a `RESET` that
   *   can be skipped, or a rejection.
   */
  intercept(text: string, parameters: unknown, level?: Level, sender?: Sender): Promise<unknown> | undefined {
    const { family, transaction, source } = this.link;
    if (this.hasStarted && !(transaction.hasLocks && transaction.isOpen)) return undefined;
    const sql = textOfQuery(text);
    const isSetter = changesSettings(sql, family);
    if (
      sender &&
      this.runnersWithSkippedReset?.has(sender) &&
      (!isSetter || changesMoreThanSettings(sql, family))
    )
      return Promise.reject(this.refuse());
    if (!isSetter) return undefined;
    const query: Query = [sql, Array.isArray(parameters) ? parameters : []];
    const all = SETTINGS[family].namesIn(...query);
    const names = all.filter((name) => name !== undefined);
    if (!this.hasStarted) (this.startStatements ??= []).push(query);
    const scope = this.scopeAround(level ?? transaction.level);
    const cause = nodesOf(currentFrame()).find((node) => isSlot(node) || isRunningHook(node));
    const event = cause !== undefined && isRunningHook(cause) ? cause.event : undefined;
    const lastOf = (name: string): ReturnType<Changes['get']> =>
      this.changes?.get(scope)?.get(name) ?? this.changes?.get(transaction.root)?.get(name);
    // Whether this statement would replace the value of a session setting that other code on the connection still relies on.
    const isOfOther = (name: string): boolean => {
      const last = lastOf(name);
      if (last === undefined || isDeepStrictEqual(last.query, query)) return false;
      return [...last.senders].some((each) => each !== sender && each?.isReleased !== true);
    };
    // In a multi-tenant application, `afterTransactionCommit` or `afterTransactionRollback` may reset the tenant id, because the hook
    // expects the connection to go back to the pool. But here only an inner transaction has ended, and the locked call still needs its
    // tenant id. So the reset is skipped. The hook runs again when the call ends.
    if (event === 'AfterTransactionRollback' || event === 'AfterTransactionCommit')
      if (names.some(isOfOther))
        return changesMoreThanSettings(sql, family) ? Promise.reject(this.refuse()) : Promise.resolve([]);
    const isRepeated = this.startStatements?.some((each) => isDeepStrictEqual(each, query)) === true;
    if (event === 'BeforeTransactionStart' || (event === 'AfterTransactionStart' && all.length === 0))
      return isRepeated ? undefined : Promise.reject(this.refuse());
    if (all.length === 0 && scope.ownsSettings && !isRepeated) source.warnOnce(SETTING_STAYS);
    const bare = cause === undefined && sender?.isBare === true && !isRawQuery(text) ? sender : undefined;
    if (bare !== undefined && names.some(isOfOther)) {
      const hasShared = all.every((name) => name && isOfOther(name) && lastOf(name)?.senders.has(bare));
      if (!hasShared || changesMoreThanSettings(sql, family)) return Promise.reject(this.refuse());
      for (const name of names) lastOf(name)?.senders.delete(bare);
      (this.runnersWithSkippedReset ??= new WeakSet()).add(bare);
      return Promise.resolve([]);
    }
    this.noteChange(query, names, scope, bare);
    return undefined;
  }

  /**
   * Returns the transaction at whose end a `SET` must be undone, if the `SET` is sent in the savepoint `level`. That is the nearest inner
   * transaction around that savepoint, or else the outermost transaction (`root`).
   *
   * The library runs hooks such as `afterTransactionStart` again for a nested locked method (`isReplay`). A `SET` from such a hook is
   * undone when the nested method's savepoint ends.
   */
  private scopeAround(level: Level): Level {
    const { root } = this.link.transaction;
    const owner = settingsOwnerAround();
    if (owner?.isReplay === true) return owner.settingsOf;
    return settingsChainOf(owner?.settingsOf ?? level).find(({ ownsSettings }) => ownsSettings) ?? root;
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
      if (scope === transaction.root) (this.sessionStatements ??= new Map()).set(name, query);
      else if (!isDeepStrictEqual(this.sessionStatements?.get(name) ?? query, query))
        (this.replaced ??= new Set()).add(name);
    }
  }

  /**
   * Called when a runner begins its outermost transaction. Fails the locked call if the library has skipped that runner's reset of a
   * session setting, because the new transaction would run with the old value.
   */
  noteBegin(sender: Sender): void {
    if (this.runnersWithSkippedReset?.has(sender) === true) throw this.refuse();
  }

  /**
   * Sends again each setting of the session that an inner transaction has replaced. This is called before the COMMIT, because the locked
   * call's hooks, such as `afterTransactionCommit`, must see the call's own values, such as its tenant id.
   */
  restoreSession(): Promise<unknown> | undefined {
    const { replaced, sessionStatements = [], link } = this;
    if (replaced === undefined) return undefined;
    return [...sessionStatements]
      .filter(([name, [sql]]) => replaced.has(name) && !changesMoreThanSettings(sql, link.family))
      .reduce<Promise<unknown>>((sent, [, query]) => sent.then(() => link.sendWithoutHooks(...query)), DONE);
  }

  /**
   * Fails the whole locked call, because of a statement that would change a shared session setting, such as a tenant id. Throwing is not
   * enough, because a method that catches the error would go on with the wrong setting, or without the rejected work.
   */
  private refuse(): Error {
    const error = new LockConfigurationError(OTHER_TENANT, { key: this.link.transaction.firstKey });
    this.link.transaction.fail(error);
    return error;
  }
}

const DONE = Promise.resolve();

/**
 * Runs a `dataSource.query()`, and records in the async context that the application has sent this SQL directly. A locked method may change
 * its session settings that way, as with `SET app.tenant_id`. The same statement from a separate query runner may be rejected.
 */
export function asRawQuery<T>([query, , runner]: Parameters<Source['query']>, send: () => T): T {
  if (runner || levelAround() === undefined || !mayChangeSettings(textOfQuery(query))) return send();
  const node = { kind: 'step' as const, isOver: false, rawQuery: query };
  return runInside(node, send);
}

/**
 * Whether the application has passed this very query to `dataSource.query()`: see {@link asRawQuery}. The text is compared, because the
 * application's wrapper of `dataSource.query()` may send other statements on a runner of its own.
 */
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
