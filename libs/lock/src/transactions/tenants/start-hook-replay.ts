/**
 * Runs a transaction's start hook again for a nested call.
 *
 * A **start hook**, such as `onBegin`, may set the tenant that it finds in the async context. A nested call may have another tenant there,
 * but gets only a savepoint, for which no start hook runs. So a hook that only sets a tenant runs again for the nested call. What the hook
 * sets then ends with that call.
 */
import type { Statement } from '../../contracts/data-layer.js';
import { setsConstants, type ChangedNames, type Query } from '../../sql/connection-settings.js';
import { functionsCalledBy } from '../../sql/sql-text-analysis.js';
import type { TenantCatalog, SettingUse } from '../../sql/tenant-catalog.js';
import { effectOf } from '../../sql/statement-effects.js';
import type { Level } from '../state/transaction-level.js';
import type { TransactionSource } from '../state/transaction-source.js';
import type { Transaction } from '../state/transaction.js';
import { isOn } from './inherited-settings.js';
import { runAsStartHook } from './setting-owners.js';
import { lastHookEntry, hasSameValue, type SettingValues } from './setting-values.js';

interface Context {
  readonly values: SettingValues;
  namesOf(query: Query): Promise<ChangedNames>;
  useOf(name: string | undefined): Promise<SettingUse | undefined>;
  askCatalog(): Promise<TenantCatalog>;
  processDeferred(): Promise<void>;
}

/**
 * Runs the application's hooks for the start of a transaction, such as `onBegin`, again for a nested call.
 *
 * @param hasSetTenant - whether those hooks have set a tenant when this transaction began
 */
export type StartHook = (hasSetTenant: boolean) => Promise<unknown>;

/**
 * Records what the hooks at the start of one transaction, such as `onBegin`, have done. Runs them again for a nested call, which may have
 * another tenant, if that is safe.
 */
export class StartHookReplay {
  /**
   * The statements that may have changed a session setting, among those that hooks such as `onBegin` have sent at the transaction's start.
   */
  private setters: Query[] | undefined;
  private hasWritten = false;
  /**
   * Whether the hooks at the transaction's start, such as `onBegin`, have done more than set constants, for example read a table or called
   * a function.
   */
  private doesMoreThanSet = false;

  constructor(
    private readonly link: { readonly transaction: Transaction; readonly source: TransactionSource },
    private readonly context: Context,
  ) {}

  get hasSetters(): boolean {
    return this.setters !== undefined;
  }

  /**
   * Call this with each statement that a hook such as `onBegin` sends at the transaction's start. `setter` is the statement with its
   * parameters, if it may change a session setting.
   */
  note(statement: Statement, setter: Query | undefined): void {
    this.hasWritten ||= effectOf(statement) === 'rows' && !/^\s*(?:USE|CALL|DO)\b/i.test(setter?.[0] ?? '');
    this.doesMoreThanSet ||=
      !setter || !setsConstants(setter, 'postgres') || functionsCalledBy(setter[0]).length > 0;
    if (setter === undefined) return;
    (this.setters ??= []).push(setter);
  }

  /**
   * Runs a transaction's start hook, such as `onBegin`, again before the method of a nested call. Resolves to whether the hook has chosen
   * another tenant for that call.
   */
  run(hook: StartHook): Promise<boolean> | undefined {
    const { level } = this.link.transaction;
    // The hook doesn't run again if it has written rows, which would be written twice. It doesn't run for a call directly inside a
    // transaction of the application either, because that call would have the transaction's tenant without the lock, too.
    return this.hasWritten || level.parent?.call === undefined ? undefined : this.runIn(level, hook);
  }

  private async runIn(level: Level, hook: StartHook): Promise<boolean> {
    const { transaction } = this.link;
    const hasSetTenant = await transaction.sendQueued(() => this.setsTenant());
    if (hasSetTenant === undefined) return false;
    if (hasSetTenant && this.doesMoreThanSet) await transaction.sendQueued(() => this.hideFirstRun(level));
    await runAsStartHook(level, () => hook(hasSetTenant));
    return transaction.sendQueued(() => this.keepIfNew(level));
  }

  /**
   * Empties the role and the custom settings of the hook's first run, before the hook runs again. The hook may need rights that it gave up
   * in the first run, or throw if a tenant is set already. A setting that the hook doesn't make again comes back afterwards.
   */
  private async hideFirstRun(level: Level): Promise<void> {
    const { values } = this.context;
    await this.context.processDeferred();
    const names = [...values.viewOf(level)]
      .filter(([name, { isOfHook }]) => isOfHook && (name === 'role' || name.includes('.')))
      .sort(([, a], [, b]) => b.order - a.order)
      .map(([name]) => name);
    await values.apply(level);
    await values.loadValues(level, names);
    for (const name of names) values.hide(level, name);
    await values.apply(level);
  }

  /**
   * Resolves to true if the start hooks have set a tenant. Resolves to false if they have changed no setting but might for the nested call,
   * as in a job without a tenant. Resolves to undefined if the hooks must not run again.
   */
  private async setsTenant(): Promise<boolean | undefined> {
    const { context, link } = this;
    if (this.setters === undefined)
      return link.source.hasTenantHook || (await context.askCatalog()).mayHaveTenants ? false : undefined;
    let setsTenant = false;
    for (const query of this.setters) {
      const [names, functions] = [await context.namesOf(query), functionsCalledBy(query[0])];
      const catalog = names.length === 0 && functions.length > 0 ? await context.askCatalog() : undefined;
      // The hook has called a stored function that changes no setting. That function may write, so the hook must not run twice.
      if (functions.some((name) => catalog?.has(name))) return undefined;
      for (const name of names) setsTenant ||= (await context.useOf(name)) !== undefined;
    }
    link.source.hasTenantHook ||= setsTenant;
    return setsTenant || undefined;
  }

  /**
   * Keeps the settings of the hook's second run only if they name another tenant than its first run did. Otherwise they are dropped,
   * because the calling method may have chosen a tenant with its own SQL since, and the nested call must keep that tenant.
   */
  private async keepIfNew(level: Level): Promise<boolean> {
    const { values } = this.context;
    const [own, around] = [values.ownOf(level), values.viewOf(level.parent ?? level)];
    for (const [name, { isHidden }] of own) if (isHidden) own.delete(name);
    const tenants: string[] = [];
    for (const [name, entry] of own)
      if (entry !== around.get(name) && (await this.context.useOf(name)) !== undefined) tenants.push(name);
    await values.loadValues(level, tenants);
    const isNew = tenants.some((name) => {
      const [entry, before] = [own.get(name) ?? {}, lastHookEntry(around.get(name))];
      // An empty tenant doesn't count as a new one, because a hook sets it when a callback has lost its async context. But it counts if the
      // hook empties an on/off setting that was on, such as `app.bypass`.
      return !hasSameValue(entry, before) && (Boolean(own.get(name)?.value) || isOn(before?.value));
    });
    if (!isNew) own.clear();
    return isNew;
  }
}
