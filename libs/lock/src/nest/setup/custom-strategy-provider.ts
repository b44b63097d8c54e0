/** Completes and checks a custom `LockStrategyProvider`, with which an application chooses the strategy of each key. */
import type { ModulesContainer } from '@nestjs/core';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { unbound } from '../../utils/provider-proxies.js';
import {
  type LockStrategies,
  LockStrategyProvider,
  STRATEGY_PROVIDER,
} from '../../core/execution/lock-strategy.provider.js';

/** An application may provide an object that has only `nameFor`. This function turns that object into a complete `LockStrategyProvider`. */
export function completeProvider(
  given: LockStrategyProvider | Pick<LockStrategyProvider, 'nameFor'>,
  strategies: LockStrategies,
): LockStrategyProvider {
  if ('nameForResource' in given) return given;
  return Object.assign(new LockStrategyProvider(strategies), { nameFor: given.nameFor.bind(given) });
}

/**
 * Checks that no module provides a custom `LockStrategyProvider` outside `LockModule`. Nest would ignore that provider, and inject the one
 * of `LockModule`. The keys would then get the default strategy, which may lock in memory only.
 *
 * @throws {LockConfigurationError} another module has a provider with its own `nameFor`.
 */
export function checkNoIgnoredProvider(modules: ModulesContainer): void {
  const all = [...modules.values()];
  const lockModule = all.find(({ providers }) => providers.has(STRATEGY_PROVIDER));
  // Skip the check if the application has replaced `LockStrategyProvider` inside `LockModule`. The replacement may point to another
  // module's provider with `useExisting`, and that provider is then not ignored.
  if (lockModule?.providers.get(LockStrategyProvider)?.metatype !== LockStrategyProvider) return;
  const owner = all.find(({ providers }) =>
    [...providers].some(
      ([token, { metatype, instance }]) =>
        (token === LockStrategyProvider || metatype?.prototype instanceof LockStrategyProvider) &&
        overridesNameFor(instance),
    ),
  );
  if (owner === undefined) return;
  throw new LockConfigurationError(
    `${owner.name} provides a LockStrategyProvider, which no lock would use, because it is outside LockModule. Remove the provider, or move it to ` +
      "LockModule's extraProviders: [{ provide: LockStrategyProvider, useClass: … }]. If that moves keys to another " +
      "strategy, stop all servers first, because old and new servers would not see each other's locks.",
  );
}

function overridesNameFor(instance: unknown): boolean {
  const nameFor = unbound(Object(instance) as Partial<LockStrategyProvider>, 'nameFor');
  return nameFor !== undefined && nameFor !== LockStrategyProvider.prototype.nameFor;
}
