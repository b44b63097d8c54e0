import { factsOf, withFacts } from '../contracts/factory-facts.js';
import { checkDuration, LONGEST_TIMER } from '../contracts/lock-call-options.js';
import type { LockStrategyFactory } from '../contracts/lock-strategy.js';
import { Logger } from '../contracts/logger.js';
import { oldShutdownTimeouts, usedShutdownTimeouts } from '../contracts/old-aliases.js';
import type { DeprecatedStrategyOptions } from '../contracts/old-members.js';
import { fromText, withGettersOf, type Settings } from '../contracts/settings.js';
import { missingUnits, warnOfSlips } from '../contracts/setting-slips.js';

/** The settings without the old options among their own keys, because today's factories refuse unknown ones. */
export function without<Given extends object>(settings: Given, old: readonly string[]): Given {
  const kept = Object.fromEntries(Object.entries(settings).filter(([name]) => !old.includes(name)));
  return withGettersOf(settings, kept);
}

/** Lets the application wait for the `shutdownTimeout` that was given to one of its strategies. */
export function withShutdownTimeout(
  where: string,
  { shutdownTimeout: given }: Settings<DeprecatedStrategyOptions>,
  build: LockStrategyFactory,
): LockStrategyFactory {
  const { shutdownTimeout } = fromText<DeprecatedStrategyOptions>(
    { shutdownTimeout: given },
    { shutdownTimeout: 'duration' },
  );
  if (shutdownTimeout === undefined) return build;
  const timeout = shutdownTimeout === Infinity ? LONGEST_TIMER : shutdownTimeout;
  checkDuration(where, 'shutdownTimeout', timeout);
  const factory: LockStrategyFactory = (nest) => {
    const strategy = build(nest);
    oldShutdownTimeouts.set(strategy, timeout);
    const used = usedShutdownTimeouts.get(nest) ?? timeout;
    if (used !== timeout) warnOfUnusedTimeout(nest.strategy, timeout, used);
    else warnOfSlips(missingUnits(where, { shutdownTimeout: given }));
    return strategy;
  };
  oldShutdownTimeouts.set(factory, timeout);
  return withFacts(factsOf(build), factory);
}

/** It is unused if another strategy has a longer one, or if a function around the factory hides it from the provider. */
function warnOfUnusedTimeout(strategy: string, given: number, used: number): void {
  new Logger('DistributedLock').warn(
    `The strategy "${strategy}" has shutdownTimeout: ${given}, but the application waits ${used} ms for the holders of all ` +
      'strategies. Move the option to LockModule.forRoot.',
  );
}
