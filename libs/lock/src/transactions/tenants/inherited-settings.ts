/**
 * Keeps a nested transaction from seeing the rows of other tenants. Inside a locked call, a nested transaction is a savepoint, so it
 * inherits the method's session settings. One of those may bypass row-level security:
 *
 *     await db.query("SET LOCAL app.bypass = 'on'");
 *     await db.transaction((tx) => tx.query("SET LOCAL app.tenant = 'b'").then(() => tx.query('SELECT * FROM invoice')));
 *
 * On a connection of its own, the inner transaction would see only the rows of b. As a savepoint it would see all rows, so its query
 * rejects.
 *
 * Clearing the inherited settings is no general cure. It could silently hide rows, or show more, because a policy may allow all rows for an
 * empty tenant. The library only clears an on/off setting that clearly belongs to other code: to an outer nested transaction, or to an
 * earlier run of a hook such as `onBegin` that took another branch. `transaction-settings.ts` has the general rules.
 */
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { SETTINGS } from '../../sql/connection-settings.js';
import type { TenantCatalog } from '../../sql/tenant-catalog.js';
import type { Level } from '../state/transaction-level.js';
import {
  settingsChainOf,
  lastHookEntry,
  hasSameValue,
  type SettingEntry,
  type SettingValues,
} from './setting-values.js';

const OFF = /^(?:|off|false|no|[fn0])$/i;

export function isOn(value: string | null | undefined): boolean {
  return /^(?:on|true|yes)$/i.test(value ?? '');
}

interface Context {
  readonly values: SettingValues;
  isDoubtful(level: Level): boolean;
  askCatalog(): Promise<TenantCatalog>;
}

/**
 * Returns an error if the code in a savepoint has set its own tenant, but has also inherited a session setting such as `app.bypass`. That
 * setting could show the code the rows of other tenants. Call this after the savepoint's settings were applied to the connection.
 */
export async function refusalOfInherited(level: Level, context: Context): Promise<Error | undefined> {
  const { values } = context;
  const chain = settingsChainOf(level);
  const shown = [...values.viewOf(level)].filter(([, { isHidden }]) => !isHidden);
  const custom = shown.filter(([name]) => name.includes('.'));
  if (custom.length === 0 || shown.length < 2) return undefined;
  for (const [position, each] of chain.entries()) {
    const isDoubtful = context.isDoubtful(each);
    if (!each.ownsSettings && !isDoubtful) continue;
    const around = values.viewOf(chain[position + 1]);
    const isOwn = (name: string): boolean =>
      chain.slice(0, position + 1).some((one) => values.ownOf(one).has(name));
    const chosen = shown.filter(([name, entry]) => isOwn(name) && entry.isUnnamed !== true);
    const inherited = custom.filter(([name, { order }]) => !isOwn(name) && order > 0);
    if (chosen.length === 0 || inherited.length === 0) continue;
    const catalog = await context.askCatalog();
    const [own, others] = [chosen, inherited].map((all) =>
      all.filter(([name]) => catalog.useOf(name) === 'rows'),
    );
    if (own.length === 0 || others.length === 0) continue;
    await values.loadValues(
      level,
      [...own, ...others].map(([name]) => name),
    );
    const changed = own.filter(
      ([name, entry]) => !around.get(name)?.order || !hasSameValue(entry, around.get(name)),
    );
    const isOtherBranch = changed.some(
      ([name, { isOfHook }]) => isOfHook && !lastHookEntry(around.get(name)),
    );
    const isByHand = each.ownsSettings && own.some(([, { isOfHook }]) => !isOfHook);
    for (const [name, entry] of others) {
      if (OFF.test(entry.value ?? '')) continue;
      const isOfScope = chain
        .slice(position + 1)
        .some((one) => one.ownsSettings && values.ownOf(one).has(name));
      if (
        isOn(entry.value) &&
        (entry.isOfHook ? isOtherBranch && isLocal(name, entry) : isByHand && isOfScope)
      ) {
        values.hide(each, name);
        continue;
      }
      const mayBypass = isOn(entry.value) || catalog.singlesOut(name, entry.value ?? '');
      // This savepoint has inherited the session setting `name` from the code around it. `choosers` collects the savepoint's own changes,
      // such as a new tenant, that are unsafe together with `name`.
      //
      // If `name` may bypass row-level security, every change is unsafe. Otherwise `name` may be a user or tenant that the savepoint relies
      // on, so these changes are allowed:
      // - a change of a built-in setting, such as the role;
      // - if a hook has set `name`: any change that doesn't come from a hook;
      // - if no hook has set `name`: a change by a nested locked call, or one that turns an on/off setting on.
      const choosers = changed.filter(
        ([chosenName, { isOfHook, value }]) =>
          mayBypass ||
          (chosenName.includes('.') && (entry.isOfHook ? isOfHook : !isDoubtful && !isOn(value))),
      );
      // Looks for a setting of this nested transaction, such as its tenant, that is unsafe together with the inherited setting `name`. If
      // there is one, the query rejects.
      //
      // Normally only changed values matter (`choosers`). But the locked method may have set `name` to bypass row-level security. Then a
      // repeated value matters too (`own`): on a connection of its own, the nested transaction would not have had that bypass.
      const isOfMethod = !entry.isOfHook || isLocal(name, entry);
      const [chooser] = mayBypass && !isDoubtful && isOfMethod ? own : choosers;
      if (chooser !== undefined) return inheritedSetting(chooser[0], name);
    }
    await values.apply(level);
  }
  return undefined;
}

/**
 * Whether a session setting lasts only until the end of the transaction, as after `SET LOCAL`.
 *
 * This matters if a hook such as `onBegin` runs again and doesn't repeat a setting. A local setting is then no longer wanted. A lasting one
 * may still be wanted, because the hook needs to make it only once per connection.
 */
function isLocal(name: string, { query }: SettingEntry): boolean {
  return query === undefined || SETTINGS.postgres.localNamesIn(...query).includes(name);
}

function inheritedSetting(own: string, inherited: string): LockConfigurationError {
  return new LockConfigurationError(
    `A query was refused, because its nested transaction or call has set ${own}, and still has the ${inherited} of the method ` +
      `around it, which may show other rows. Set ${inherited} in the nested one too, if only to an empty text.`,
  );
}
