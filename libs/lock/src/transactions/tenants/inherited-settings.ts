/**
 * Code that chooses its own tenant in a savepoint still has the other settings of the method around it. One of those settings may bypass
 * the row-level security:
 *
 *     await db.query("SET LOCAL app.bypass = 'on'");
 *     await db.transaction((tx) => tx.query("SET LOCAL app.tenant = 'b'").then(() => tx.query('SELECT * FROM invoice')));
 *
 * On a connection of its own, the inner transaction would see only the rows of b. As a savepoint it would see all rows, so its query
 * rejects. Clearing the inherited settings is no cure. That could hide rows in silence, or show more rows, because a policy may be open to
 * an empty tenant. Only an on/off switch is cleared, and only if another scope or another branch of a start hook has turned it on.
 *
 * `transaction-settings.ts` explains scopes and doubtful savepoints.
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
 * Returns an error if a savepoint has chosen its own tenant, but has inherited another session setting, such as `app.bypass`, that may show
 * its query other rows. The connection must have the savepoint's settings already.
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
      // Picks the settings of this savepoint that conflict with the inherited one. If the inherited setting may bypass row-level security,
      // all changes conflict. Otherwise a nested locked call may rely on its caller's user or tenant, and so may code that only takes a
      // role, or turns a switch on.
      const choosers = changed.filter(
        ([chosenName, { isOfHook, value }]) =>
          mayBypass ||
          (chosenName.includes('.') && (entry.isOfHook ? isOfHook : !isDoubtful && !isOn(value))),
      );
      // A nested transaction that would have had its own connection without the lock must not keep a setting of its method that bypasses
      // row-level security. So its query rejects even if it sets the same tenant that the method has.
      const isOfMethod = !entry.isOfHook || isLocal(name, entry);
      const [chooser] = mayBypass && !isDoubtful && isOfMethod ? own : choosers;
      if (chooser !== undefined) return inheritedSetting(chooser[0], name);
    }
    await values.apply(level);
  }
  return undefined;
}

/**
 * Whether a setting ends with the transaction, as after `SET LOCAL`. A hook may make a session's setting only once per connection, so the
 * absence of that setting in a later run of the hook means nothing.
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
