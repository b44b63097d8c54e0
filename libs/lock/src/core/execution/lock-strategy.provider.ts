/** Builds the strategies that `LockModule` is configured with, and chooses the strategy for each key. */
import { Inject, Injectable } from '@nestjs/common';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { unbound } from '../../utils/provider-proxies.js';
import { isOverlong, resourceOf } from '../../contracts/keys/lock-key.js';
import {
  DEFAULT_SHUTDOWN_TIMEOUT,
  type LockStrategy,
  type LockStrategyFactory,
} from '../../contracts/lock-strategy.js';
import { LockTransactions } from '../../contracts/lock-transactions.js';
import { Logger } from '../../utils/logger.js';
import { storedKey } from '../../contracts/keys/stored-key.js';
import { isTableError } from '../../contracts/internal/table-errors.js';

/** The name of the strategy that `forRoot({ strategy })` configures. */
export const DEFAULT_STRATEGY = 'default';

/**
 * The injection token of the strategy provider that the library uses. That provider has all methods, even if the application's own provider
 * implements only `nameFor`.
 */
export const STRATEGY_PROVIDER = Symbol.for('nestjs-distributed-lock:strategy-provider');

/** What the strategies of one application are built from. */
export interface LockStrategyProviderOptions {
  readonly factories: Readonly<Record<string, LockStrategyFactory>>;
  /** Finds one of the application's providers by its injection token. */
  readonly resolve: <T>(token: unknown) => T;
  /** How long a shutdown waits for holders (milliseconds). */
  readonly shutdownTimeout?: number;
}

/**
 * Has the strategies of one application by name, and chooses one for each key. Each is built once, at its first use.
 *
 * Two strategies for one key do not exclude each other, so every call of a key must have the same one.
 *
 * To choose by your own rule, override {@link LockStrategyProvider.nameFor}, and put the subclass into `extraProviders` of `LockModule`.
 */
@Injectable()
export class LockStrategyProvider {
  private readonly options: LockStrategyProviderOptions;
  private readonly built = new Map<string, LockStrategy>();
  /**
   * Maps a key prefix, such as `stock`, to the name of the strategy that lists the prefix in its option `resources`. Each prefix is in the
   * map both as written and normalized ({@link storedStartOf}).
   */
  private claims: ReadonlyMap<string, string> | undefined;
  /** The strategies whose table was missing in the last {@link connect}, with their errors, by name. */
  private readonly withoutTable = new Map<string, unknown>();

  /**
   * Nest passes the module's own provider (`LockStrategies`) to a subclass. The subclass reuses those strategies, and changes only which
   * strategy a key gets. The module itself passes the options from which the strategies are built.
   */
  constructor(options: LockStrategyProviderOptions | LockStrategies) {
    this.options = 'factories' in options ? options : optionsToShare(options);
  }

  /** How long a shutdown waits for holders (milliseconds). */
  get shutdownTimeout(): number {
    return this.options.shutdownTimeout ?? DEFAULT_SHUTDOWN_TIMEOUT;
  }

  get names(): readonly string[] {
    return Object.keys(this.options.factories);
  }

  /**
   * Returns the strategy with this name, and builds it at its first use.
   *
   * @throws {LockConfigurationError} there is no strategy of that name.
   */
  get(name: string): LockStrategy {
    const existing = this.built.get(name);
    if (existing !== undefined) return existing;
    const strategy = this.build(name);
    this.built.set(name, strategy);
    return strategy;
  }

  /**
   * Returns the name of the strategy that locks a key. The first of these applies:
   * 1. the strategy that the method has requested,
   * 2. the strategy whose `resources` list the key's prefix, such as `stock` for `stock:42`,
   * 3. the default strategy.
   *
   * An override must give the same answer on every server. For keys that it doesn't handle, it must call `super.nameFor()`, or `resources`
   * has no effect. At startup, it is also called with a prefix alone, a template, or an empty key.
   */
  nameFor(key: string, requested?: string): string {
    return requested ?? this.claimantOf(key);
  }

  /**
   * Returns the name of the strategy that locks all keys with one prefix, such as `stock`. The checks at startup need this, because whole
   * keys such as `stock:42` exist only at run time. Returns undefined if the choice depends on the whole key.
   *
   * @param mayGuess - whether to trust an overridden `nameFor` when it gets only a prefix or a template
   * @internal
   */
  nameForResource(resource: string, requested?: string, mayGuess = false): string | undefined {
    const { prototype } = LockStrategyProvider;
    if (unbound(this, 'nameFor') === prototype.nameFor) return this.nameFor(resource, requested);
    if (requested === undefined && !mayGuess) return undefined;
    try {
      const name = this.nameFor(resource, requested);
      return this.names.includes(name) ? name : undefined;
    } catch {
      // The application has overridden `nameFor`, and the override needs a whole key, for example to read a tenant from it. It has thrown
      // for the bare prefix, so the built-in rule chooses the strategy.
      return requested ?? this.claimantOf(resource);
    }
  }

  /** Builds and connects all strategies. If some fail because their table is missing, the next call retries only those. */
  async connect(): Promise<void> {
    // Reads the `resources` of all strategies here, so that a mistake in that option fails the startup, and not the first call.
    this.claims ??= this.readClaims();
    const { withoutTable } = this;
    const names = withoutTable.size > 0 ? [...withoutTable.keys()] : this.names;
    withoutTable.clear();
    const connectOne = async (name: string): Promise<void> => {
      try {
        await this.get(name).connect?.();
      } catch (error) {
        // The error for a missing table is thrown only after all strategies have tried to connect. Otherwise it could hide another
        // strategy's error, which creating the table would not fix.
        if (!isTableError(error)) throw error;
        withoutTable.set(name, error);
      }
    };
    await Promise.all(names.map(connectOne));
    if (withoutTable.size > 0) throw [...withoutTable.values()][0];
  }

  rejectWaiters(): void {
    // Errors are only logged, because the shutdown must continue and close the strategies.
    const log = (error: unknown): void => new Logger('DistributedLock').error(error);
    for (const strategy of this.built.values()) {
      try {
        Promise.resolve(strategy.rejectWaiters?.()).catch(log);
      } catch (error) {
        log(error);
      }
    }
  }

  async close(): Promise<void> {
    await settleAll([...this.built.values()].map(async (strategy) => strategy.close?.()));
  }

  private claimantOf(key: string): string {
    this.claims ??= this.readClaims();
    if (this.claims.size === 0) return DEFAULT_STRATEGY;
    // Looks up the key's prefix, such as `stock` in `stock:42`, first as written and then normalized. Two spellings of one key must get the
    // same strategy, or they would not exclude each other.
    return this.claims.get(resourceOf(key)) ?? this.claims.get(storedStartOf(key)) ?? DEFAULT_STRATEGY;
  }

  private readClaims(): ReadonlyMap<string, string> {
    const claims = new Map<string, string>();
    for (const name of this.names) {
      for (const resource of this.get(name).resources ?? []) {
        if (/[:*,<]/.test(resource)) throw noPattern(name, resource);
        const other = claims.get(resource);
        if (other !== undefined && other !== name) throw claimedTwice(resource, other, name);
        claims.set(resource, name);
        for (const key of [resource, `${resource}:1`]) claims.set(storedStartOf(key), name);
      }
    }
    return claims;
  }

  private build(name: string): LockStrategy {
    const { factories, resolve } = this.options;
    const factory = Object.hasOwn(factories, name) ? factories[name] : undefined;
    if (factory === undefined) throw this.unknown(name);
    const strategy: Partial<LockStrategy> | undefined = factory({ strategy: name, get: resolve });
    if (typeof strategy?.acquire === 'function') return strategy as LockStrategy;
    throw new LockConfigurationError(
      `The factory of the lock strategy "${name}" must return a LockStrategy, but returned ${typeof strategy}. ` +
        (strategy instanceof LockTransactions
          ? 'It makes transactions, so it belongs in transactions of LockModule.forRoot.'
          : 'Perhaps it has to be called: redisLock({ … }) instead of redisLock.'),
      { strategy: name },
    );
  }

  private unknown(name: string): LockConfigurationError {
    return new LockConfigurationError(
      `There is no lock strategy "${name}". LockModule knows ${this.names.map((known) => `"${known}"`).join(', ')}: ` +
        `use one of them, or add "${name}" to the strategies of LockModule.forRoot.`,
      { strategy: name },
    );
  }
}

/**
 * The module's own strategies. This class is internal: it is the injection token that still resolves when the application replaces
 * `LockStrategyProvider`.
 */
export class LockStrategies extends LockStrategyProvider {}

// Makes Nest pass the module's strategies to the constructor of `LockStrategyProvider` or a subclass. Written as a decorator, this would
// run before the class `LockStrategies` exists.
Inject(LockStrategies)(LockStrategyProvider, undefined, 0);

/**
 * Returns the normalized prefix of a key, for looking up its strategy: `:stock:` for `stock:7`, and `:stock` for `stock`. The leading colon
 * keeps these entries apart from the unnormalized prefixes, which are stored in the same map.
 */
function storedStartOf(key: string): string {
  const stored = isOverlong(key) ? key : storedKey(key);
  return `:${stored.slice(0, resourceOf(stored).length + 1)}`;
}

function optionsToShare(other: LockStrategyProvider): LockStrategyProviderOptions {
  const factories = Object.fromEntries(other.names.map((name) => [name, () => other.get(name)]));
  return { factories, resolve: () => undefined as never, shutdownTimeout: other.shutdownTimeout };
}

/** Waits until all promises have settled, then rejects if one of them did. */
async function settleAll(endings: readonly Promise<void>[]): Promise<void> {
  const failed = (await Promise.allSettled(endings)).find((ending) => ending.status === 'rejected');
  if (failed !== undefined) throw failed.reason;
}

function noPattern(strategy: string, resource: string): LockConfigurationError {
  return new LockConfigurationError(
    `The strategy "${strategy}" has the resource ${JSON.stringify(resource)}, but each entry of resources is one plain prefix. ` +
      "Write the first segment of the keys, as in resources: ['stock'] for stock:42. If that moves keys to this " +
      "strategy, stop all servers first, because old and new servers would not see each other's locks.",
  );
}

function claimedTwice(resource: string, first: string, second: string): LockConfigurationError {
  return new LockConfigurationError(
    `The strategies "${first}" and "${second}" both claim the resource "${resource}" in their resources option. ` +
      'Two strategies for one key do not exclude each other: leave it to one of them.',
  );
}
