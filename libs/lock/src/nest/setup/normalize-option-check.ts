import { resolveLockOptions, type LockDefaults } from '../../contracts/options/lock-options.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { storedKey } from '../../contracts/keys/stored-key.js';
import { namesRowIn } from '../../core/call/call-keys.js';
import type { LockStrategyProvider } from '../../core/execution/lock-strategy.provider.js';
import type { LockedPlace } from '../../core/decorators/locked-method-registry.js';

/**
 * Checks that all methods and routes with the same key have the same value for the option `normalize`. Otherwise one could lock `stock:042`
 * and another `stock:42`, and both would run at once.
 *
 * A single method may lock the key twice, with and without `normalize`, because it then blocks both spellings. That is how an application
 * changes the option without stopping its servers.
 *
 * @throws {LockConfigurationError} two methods or routes have the same key template or key function, and different values of `normalize`.
 */
export function checkNormalizeAgrees(
  places: readonly LockedPlace[],
  strategies: LockStrategyProvider,
  defaults: LockDefaults | undefined,
): void {
  const first = new Map<unknown, { readonly label: string; readonly normalize: boolean }>();
  for (const [label, locks] of places) {
    const keys = locks.flatMap(({ template, keyFunction, options }) => {
      const { normalize, strategy } = resolveLockOptions(options, defaults);
      const mayDiffer = (key: string): boolean => {
        const name = strategies.nameForResource(key, strategy, true);
        return storedKey(key) !== key && (name === undefined || !namesRowIn(strategies.get(name), key));
      };
      const shapes = template
        ?.replace(/<[^>]*>/g, '<…>')
        .split(', ')
        .filter(mayDiffer);
      return (shapes ?? [keyFunction ?? []].flat()).map((key) => ({ key, normalize }));
    });
    for (const { key, normalize } of keys) {
      if (keys.some((each) => each.key === key && each.normalize !== normalize)) continue;
      const other = first.getOrInsertComputed(key, () => ({ label, normalize }));
      if (other.normalize === normalize) continue;
      throw new LockConfigurationError(
        `${other.label} and ${label} lock ${typeof key === 'string' ? `'${key}'` : 'by one function'} with different values of normalize, so ` +
          'both could run at once. Give them the same value, or set it in the defaults of LockModule.',
      );
    }
  }
}
