import { resolveLockOptions, type LockDefaults } from '../../contracts/options/lock-options.js';
import { resourceOf } from '../../contracts/keys/lock-key.js';
import { checkRowHold } from '../../core/call/call-keys.js';
import { type RowStrategy } from '../../contracts/internal/strategy-capabilities.js';
import type { LockStrategyProvider } from '../../core/execution/lock-strategy.provider.js';
import type { LockedMethod } from '../../core/decorators/locked-method-registry.js';

/**
 * Returns startup warnings about keys that should lock a database row, but can never match one. With `typeormLock()`, a key such as
 * `stock:<id>` can be mapped to the rows of an entity. A bad key doesn't fail the startup, because the application's other methods still
 * work.
 *
 * @throws {LockConfigurationError} a method has `holdAtLeast`, and its row is looked up by a text column. See {@link checkRowHold} for why.
 */
export function checkRowKeys(
  strategies: LockStrategyProvider,
  methods: readonly LockedMethod[],
  defaults: LockDefaults | undefined,
): readonly string[] {
  return methods.flatMap(({ label, template, resources, options }) =>
    (template?.split(', ') ?? []).flatMap((key) => {
      const resource = resourceOf(key);
      const name = resources.includes(resource)
        ? strategies.nameForResource(resource, options.strategy)
        : undefined;
      if (name === undefined) return [];
      const strategy: RowStrategy = strategies.get(name);
      const { holdAtLeast, normalize } = resolveLockOptions(options, defaults);
      if (holdAtLeast > 0 && normalize) checkRowHold(label, strategy, key);
      const reason = strategy.whyNeverLocked?.(key);
      return reason === undefined ? [] : `${label} can never lock "${key}": ${reason}`;
    }),
  );
}
