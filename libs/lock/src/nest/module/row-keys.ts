import type { LockStrategy } from '../../contracts/lock-strategy.js';
import { resourceOf } from '../../contracts/lock-key.js';
import type { LockStrategyProvider } from '../../core/lock-strategy.provider.js';
import type { LockedMethod } from '../../core/method/lock-host.js';

/** `typeormLock()` has this method. It knows its columns once it is connected. */
interface RowStrategy extends LockStrategy {
  whyNeverLocked?(template: string): string | undefined;
}

/** Warnings about keys that can never name a row of their mapped resource. No error, because the other methods work. */
export function impossibleRowKeys(
  strategies: LockStrategyProvider,
  methods: readonly LockedMethod[],
): readonly string[] {
  return methods.flatMap(({ label, template, resources, options }) =>
    (template?.split(', ') ?? []).flatMap((key) => {
      const resource = resourceOf(key);
      const name = resources.includes(resource)
        ? strategies.nameForResource(resource, options.strategy)
        : undefined;
      if (name === undefined) return [];
      const strategy: RowStrategy = strategies.get(name);
      const reason = strategy.whyNeverLocked?.(key);
      return reason === undefined ? [] : `${label} can never lock "${key}": ${reason}`;
    }),
  );
}
