/**
 * Keeps TypeORM's hooks and query runners from changing a locked call's settings, such as its tenant.
 *
 * `transactions/tenants` undoes a setting at the end of the inner transaction that has made it. But hooks and query runners can also make a
 * setting outside any transaction, for a connection that they take for their own. Inside a locked call, that connection is the call's, so
 * the setting would stay. Therefore:
 *
 * - `beforeTransactionStart` may only repeat a statement that was sent at the start of the call's own transaction.
 * - A query runner without a transaction of its own must not replace a setting that other code has made.
 * - If a query runner has only repeated other code's setting, the runner's later reset of that setting is skipped.
 * - If an end hook of an inner transaction resets a setting for the pool, that reset is skipped.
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

/** What {@link HookSettings} needs of a `RunnerLink`. */
interface Owner {
  readonly source: DataSourceRecord;
  readonly transaction: Transaction;
  readonly family: SqlFamily;
  sendWithoutHooks(...query: Query): Promise<unknown>;
}

/** The joined runner that sends a statement. */
interface Sender {
  /** Whether the runner has no open transaction, and is neither the main runner nor that of a query builder. */
  readonly isBare: boolean;
  readonly isReleased: boolean;
}

interface InnerHook extends TreeNode {
  isOver: boolean;
  readonly event: SubscriberEvent;
}

/** For each setting: the statement that has last changed it, and all runners that have sent that statement. */
type Changes = Map<string, { readonly query: Query; readonly senders: Set<Sender | undefined> }>;

/** Applies the rules at the top of this file to the statements of one transaction. */
export class HookSettings {
  /** False until the start hooks of the transaction have run. */
  hasStarted = false;
  /** True once the call has begun to commit. From then on, statements count as those of its end hooks. */
  isCommitting = false;
  /** The statements with which the start hooks have changed settings. The hooks of an inner transaction may repeat these statements. */
  private startStatements: Query[] | undefined;
  /** The changes in each **scope**, which is a savepoint with `ownsSettings`. The root level stands for the code outside all scopes. */
  private changes: WeakMap<Level, Changes> | undefined;
  /**
   * The statement that has last made each setting outside all scopes. PostgreSQL's local settings are left out, because they end anyway.
   */
  private sessionStatements: Map<string, Query> | undefined;
  /** The names in {@link sessionStatements} whose value a scope has since changed for the whole session. */
  private replaced: Set<string> | undefined;
  /** The runners whose reset was skipped. They may only send further resets, because any other statement would get the wrong tenant. */
  private runnersWithSkippedReset: WeakSet<Sender> | undefined;

  constructor(private readonly link: Owner) {}

  /** Whether a statement outside all scopes has made a setting that outlasts the transaction. */
  get hasSessionSettings(): boolean {
    return this.sessionStatements !== undefined;
  }

  get origin(): Origin {
    if (!this.hasStarted) return 'start';
    return this.isCommitting || nodesOf(currentFrame()).some(isRunningHook) ? 'hook' : 'method';
  }

  /** Runs the hooks for an event of a transaction inside the call, and marks their async context with that event. */
  async runInnerHooks(event: SubscriberEvent, hooks: () => Promise<void>): Promise<void> {
    const hook: InnerHook = { kind: 'step', isOver: false, event };
    await Promise.resolve(runInside(hook, hooks)).finally(() => (hook.isOver = true));
  }

  /**
   * Checks each query of the transaction. Returns undefined if the query may be sent. Otherwise it returns the query's result: an empty one
   * for a skipped reset, or a rejection.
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
    // Whether this statement would replace a value that other code still relies on.
    const isOfOther = (name: string): boolean => {
      const last = lastOf(name);
      if (last === undefined || isDeepStrictEqual(last.query, query)) return false;
      return [...last.senders].some((each) => each !== sender && each?.isReleased !== true);
    };
    // An end hook of an inner transaction resets the tenant, because it expects the connection to go back to the pool. The reset is
    // skipped, because the call goes on, and the call's own end hooks will reset the tenant.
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

  /** The scope that a setting in this level belongs to. If a start hook runs again for a nested call, that call is the hook's scope. */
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

  /** Called when a runner begins its outermost transaction. Fails the call if that runner's reset was skipped. */
  noteBegin(sender: Sender): void {
    if (this.runnersWithSkippedReset?.has(sender) === true) throw this.refuse();
  }

  /**
   * Sends again each setting of the session that an inner transaction has replaced. This is called before the COMMIT, because the call's
   * end hooks need the call's own tenant.
   */
  restoreSession(): Promise<unknown> | undefined {
    const { replaced, sessionStatements = [], link } = this;
    if (replaced === undefined) return undefined;
    return [...sessionStatements]
      .filter(([name, [sql]]) => replaced.has(name) && !changesMoreThanSettings(sql, link.family))
      .reduce<Promise<unknown>>((sent, [, query]) => sent.then(() => link.sendWithoutHooks(...query)), DONE);
  }

  /**
   * Fails the whole call. Throwing is not enough, because a method that catches the error would go on with another tenant, or without the
   * rejected work.
   */
  private refuse(): Error {
    const error = new LockConfigurationError(OTHER_TENANT, { key: this.link.transaction.firstKey });
    this.link.transaction.fail(error);
    return error;
  }
}

const DONE = Promise.resolve();

/**
 * Runs a `dataSource.query()`, and marks it if it may change a setting. Without a runner as its argument, such a query counts as the locked
 * method's own statement, and the method may change its own tenant.
 */
export function asRawQuery<T>([query, , runner]: Parameters<Source['query']>, send: () => T): T {
  if (runner || levelAround() === undefined || !mayChangeSettings(textOfQuery(query))) return send();
  const node = { kind: 'step' as const, isOver: false, rawQuery: query };
  return runInside(node, send);
}

/**
 * Whether this query comes from {@link asRawQuery}. The text is compared, because the application's wrapper of `dataSource.query()` may
 * send other statements on a runner of its own.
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
