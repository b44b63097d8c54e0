/**
 * A start hook may take the tenant from the async context, and a nested call may have another. So a hook that only sets a tenant runs
 * again for that call. What it sets there ends with the call.
 */
import type { Statement } from '../../contracts/data-layer.js';
import { setsConstants, type ChangedNames, type Query } from '../../sql/connection-settings.js';
import { functionsCalledBy } from '../../sql/statements.js';
import type { TenantCatalog, Use } from '../../sql/tenant-catalog.js';
import { effectOf } from '../../sql/statement-effects.js';
import type { Level } from '../state/level.js';
import type { TransactionSource } from '../state/transaction-source.js';
import type { Transaction } from '../state/transaction.js';
import { isOn } from './inherited-settings.js';
import { asStartOf } from './setting-owners.js';
import { hookBehind, isSame, type SettingValues } from './setting-values.js';

interface Context {
  readonly values: SettingValues;
  namesOf(query: Query): Promise<ChangedNames>;
  useOf(name: string | undefined): Promise<Use | undefined>;
  askCatalog(): Promise<TenantCatalog>;
  catchUp(): Promise<void>;
}

/** @param isSure - whether the hooks have set a tenant in this transaction */
export type StartHook = (isSure: boolean) => Promise<unknown>;

/** Of one transaction. */
export class RepeatedStart {
  /** The statements of its start hooks that may have changed a setting. */
  private setters: Query[] | undefined;
  private hasWritten = false;
  /** Whether they have done more than set constants. */
  private hasLooked = false;

  constructor(
    private readonly link: { readonly transaction: Transaction; readonly source: TransactionSource },
    private readonly context: Context,
  ) {}

  get hasSetters(): boolean {
    return this.setters !== undefined;
  }

  /** Takes each statement of the start hooks, and its query if that may change a setting. */
  note(statement: Statement, setter: Query | undefined): void {
    this.hasWritten ||= effectOf(statement) === 'rows' && !/^\s*(?:USE|CALL|DO)\b/i.test(setter?.[0] ?? '');
    this.hasLooked ||=
      !setter || !setsConstants(setter, 'postgres') || functionsCalledBy(setter[0]).length > 0;
    if (setter === undefined) return;
    (this.setters ??= []).push(setter);
  }

  /** Call it before the method. Resolves to whether the hook has chosen another tenant. */
  run(hook: StartHook): Promise<boolean> | undefined {
    const { level } = this.link.transaction;
    // The application's own transaction has its tenant without the lock, too.
    return this.hasWritten || level.parent?.call === undefined ? undefined : this.runIn(level, hook);
  }

  private async runIn(level: Level, hook: StartHook): Promise<boolean> {
    const { transaction } = this.link;
    const isSure = await transaction.sendQueued(() => this.setsTenant());
    if (isSure === undefined) return false;
    if (isSure && this.hasLooked) await transaction.sendQueued(() => this.hideFirstRun(level));
    await asStartOf(level, () => hook(isSure));
    return transaction.sendQueued(() => this.keepIfNew(level));
  }

  /** The hook may need the rights that it has given up, or refuse a second tenant. What it doesn't set again comes back afterwards. */
  private async hideFirstRun(level: Level): Promise<void> {
    const { values } = this.context;
    await this.context.catchUp();
    const names = [...values.viewOf(level)]
      .filter(([name, { isOfHook }]) => isOfHook && (name === 'role' || name.includes('.')))
      .sort(([, a], [, b]) => b.order - a.order)
      .map(([name]) => name);
    await values.apply(level);
    await values.learn(level, names);
    for (const name of names) values.hide(level, name);
    await values.apply(level);
  }

  /** False if the hooks have sent no setter, as they may for a job without a tenant. Undefined if they must not run again. */
  private async setsTenant(): Promise<boolean | undefined> {
    const { context, link } = this;
    if (this.setters === undefined)
      return link.source.hasTenantHook || (await context.askCatalog()).mayHaveTenants ? false : undefined;
    let setsTenant = false;
    for (const query of this.setters) {
      const [names, functions] = [await context.namesOf(query), functionsCalledBy(query[0])];
      const catalog = names.length === 0 && functions.length > 0 ? await context.askCatalog() : undefined;
      // A stored function that changes no setting may write.
      if (functions.some((name) => catalog?.has(name))) return undefined;
      for (const name of names) setsTenant ||= (await context.useOf(name)) !== undefined;
    }
    link.source.hasTenantHook ||= setsTenant;
    return setsTenant || undefined;
  }

  /** If the hook has nothing new to say, its settings are dropped, because the caller may have chosen a tenant by hand since. */
  private async keepIfNew(level: Level): Promise<boolean> {
    const { values } = this.context;
    const [own, around] = [values.ownOf(level), values.viewOf(level.parent ?? level)];
    for (const [name, { isHidden }] of own) if (isHidden) own.delete(name);
    const tenants: string[] = [];
    for (const [name, entry] of own)
      if (entry !== around.get(name) && (await this.context.useOf(name)) !== undefined) tenants.push(name);
    await values.learn(level, tenants);
    const isNew = tenants.some((name) => {
      const [entry, before] = [own.get(name) ?? {}, hookBehind(around.get(name))];
      // An empty tenant comes from a callback that has lost its async context.
      return !isSame(entry, before) && (Boolean(own.get(name)?.value) || isOn(before?.value));
    });
    if (!isNew) own.clear();
    return isNew;
  }
}
