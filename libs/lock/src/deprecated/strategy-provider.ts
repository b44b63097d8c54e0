import { Inject, Injectable, Logger } from '@nestjs/common';
import {
  DEFAULT_SHUTDOWN_TIMEOUT,
  LockStrategyProvider as StrategyRegistry,
  type LockStrategyProviderOptions,
  settleAll,
} from '../core/lock-strategy.provider.js';
import type { LockStrategy, StrategyContext } from '../contracts/lock-strategy.js';
import { adaptOwnStrategy, isDrainedAtShutDown, shutdownTimeouts } from './strategies.js';

/**
 * The strategies of one application, each built at its first use.
 *
 * @deprecated Inject {@link LockStrategyProvider}.
 */
export class LockStrategies extends StrategyRegistry {
  /**
   * Waits for the calls of the application, if there is one.
   *
   * @internal
   */
  finishCalls: (() => Promise<void>) | undefined;
  private readonly inUse: ReadonlySet<LockStrategy>;

  constructor(options: LockStrategyProviderOptions) {
    const shutdownTimeout = longestShutdownTimeout(options);
    const inUse = new Set<LockStrategy>();
    const build = (nest: StrategyContext): LockStrategy => {
      const strategy = adaptOwnStrategy(options.factories[nest.strategy](nest));
      if (typeof strategy?.acquire === 'function') inUse.add(strategy);
      warnOfUnusedTimeout(nest, shutdownTimeout);
      return strategy;
    };
    const factories = Object.fromEntries(Object.keys(options.factories).map((name) => [name, build]));
    super({ ...options, factories, shutdownTimeout });
    this.inUse = inUse;
  }

  /** Refuses new calls, rejects waiters, and waits for holders. */
  drain(): Promise<void> {
    return this.drainThese([...this.inUse]);
  }

  /**
   * Begins the shut-down. Strategies that have `rejectWaiters` go on serving calls.
   *
   * @internal
   */
  shutDown(): Promise<void> {
    return this.drainThese([...this.inUse].filter(isDrainedAtShutDown));
  }

  private drainThese(strategies: readonly LockStrategy[]): Promise<void> {
    return settleAll([
      this.finishCalls?.() ?? Promise.resolve(),
      ...strategies.map(async (strategy) => strategy.drain?.()),
    ]);
  }
}

/**
 * Has the strategies of one application by name, and chooses one for each key.
 *
 * Two strategies for one key do not exclude each other, so every call of a key must have the same one.
 */
@Injectable()
export class LockStrategyProvider extends StrategyRegistry {
  /** @deprecated Use `get` and `names` of the provider itself. */
  protected readonly strategies: LockStrategies;

  constructor(@Inject(LockStrategies) options: LockStrategyProviderOptions | LockStrategies) {
    const strategies = 'factories' in options ? new LockStrategies(options) : options;
    const factories = Object.fromEntries(strategies.names.map((name) => [name, () => strategies.get(name)]));
    super({ factories, resolve: () => undefined as never, shutdownTimeout: strategies.shutdownTimeout });
    this.strategies = strategies;
  }

  override nameFor(key: string, requested?: string): string {
    return this.select(key, requested);
  }

  /** @internal */
  override nameForResource(resource: string, requested?: string): string | undefined {
    return this.select === LockStrategyProvider.prototype.select
      ? this.nameFor(resource, requested)
      : requested;
  }

  /** @deprecated Use `nameFor`. */
  select(key: string, requested?: string): string {
    return super.nameFor(key, requested);
  }
}

/** What an application provides in place of {@link LockStrategyProvider} may have nothing but `select`. */
export function completeProvider(
  given: StrategyRegistry | Pick<LockStrategyProvider, 'select'>,
  strategies: LockStrategies,
): StrategyRegistry {
  if ('nameForResource' in given) return given;
  return Object.assign(new LockStrategyProvider(strategies), { select: given.select.bind(given) });
}

function longestShutdownTimeout({ factories, shutdownTimeout }: LockStrategyProviderOptions): number {
  const own = Object.values(factories).map(
    (factory) => shutdownTimeouts.get(factory) ?? shutdownTimeout ?? DEFAULT_SHUTDOWN_TIMEOUT,
  );
  return Math.max(shutdownTimeout ?? 0, ...own);
}

/** Another strategy has a longer one, or a function around the factory has hidden the option until now. */
function warnOfUnusedTimeout(nest: StrategyContext, used: number): void {
  const given = shutdownTimeouts.get(nest) ?? used;
  if (given === used) return;
  new Logger('DistributedLock').warn(
    `The strategy "${nest.strategy}" has shutdownTimeout: ${given}, but the application waits ${used} ms for the holders of all ` +
      'strategies. Move the option to LockModule.forRoot.',
  );
}
