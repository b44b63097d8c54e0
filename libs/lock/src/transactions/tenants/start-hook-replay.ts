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
   * Records a statement that a hook such as `onBegin` sends at the transaction's start. The records decide whether the hook may run again
   * for a nested call.
   *
   * @param setter - the same statement with its parameters. Undefined if it can't change a session setting.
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
    // A hook such as `onBegin` normally runs again for a nested locked call, which may have another tenant. It doesn't in two cases:
    // - The hook's first run has written rows, which would be written twice.
    // - The call is made directly in a transaction that the application has begun. The call then keeps that transaction's tenant, as it
    //   would without the lock.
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
   * Prepares the second run of a hook such as `onBegin`, for a nested call. Empties the role and the custom settings from the hook's first
   * run. Otherwise the hook might lack rights under that role, or throw because a tenant is set already. Settings that the second run
   * doesn't make are restored afterwards.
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
   * Decides whether hooks such as `onBegin` run again for a nested call, from what they did at the transaction's start. Resolves to:
   * - true: the hooks have set a tenant. They run again.
   * - false: the hooks have set nothing, as in a job without a tenant. They run again, because the nested call may have a tenant.
   * - undefined: the hooks must not run again.
   */
  private async setsTenant(): Promise<boolean | undefined> {
    const { context, link } = this;
    if (this.setters === undefined)
      return link.source.hasTenantHook || (await context.askCatalog()).mayHaveTenants ? false : undefined;
    let setsTenant = false;
    for (const query of this.setters) {
      const [names, functions] = [await context.namesOf(query), functionsCalledBy(query[0])];
      const catalog = names.length === 0 && functions.length > 0 ? await context.askCatalog() : undefined;
      // An application's hook for the start of a transaction, such as TypeORM's `afterTransactionStart`, usually runs again for a nested
      // call, to set that call's tenant. But this hook has called a stored function that changes no setting, and may write rows. Returning
      // undefined keeps it from running again.
      if (functions.some((name) => catalog?.has(name))) return undefined;
      for (const name of names) setsTenant ||= (await context.useOf(name)) !== undefined;
    }
    link.source.hasTenantHook ||= setsTenant;
    return setsTenant || undefined;
  }

  /**
   * Called after a hook such as `onBegin` has run a second time, for a nested call. If the hook has chosen another tenant than in its first
   * run, this keeps the new settings and resolves to true.
   *
   * Otherwise it drops them. The nested call then inherits the outer method's tenant, which that method may have changed with its own SQL.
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
      // A hook such as `onBegin` has run a second time, for a nested call. It has chosen a new tenant if this value differs from the first
      // run's.
      //
      // An empty value is ignored, because it usually means that a callback has lost its async context. The exception is an on/off setting
      // that was on, such as `app.bypass`: emptying it turns it off.
      return !hasSameValue(entry, before) && (Boolean(own.get(name)?.value) || isOn(before?.value));
    });
    if (!isNew) own.clear();
    return isNew;
  }
}
