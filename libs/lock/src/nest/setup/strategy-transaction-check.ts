import { metadataOf } from '../../contracts/internal/factory-metadata.js';
import type { LockOptions } from '../../contracts/options/lock-options.js';
import { resourceOf } from '../../contracts/keys/lock-key.js';
import { DEFAULT_STRATEGY, type LockStrategyProvider } from '../../core/execution/lock-strategy.provider.js';
import { strategyFactories, type LockModuleOptions } from './lock-module-options.js';

type TransactionParams = Pick<LockOptions, 'strategy' | 'transaction'>;

/**
 * Tells whether a call's strategy itself provides the transaction that the call asks for.
 *
 * A lock of `typeormLock()` is a transaction. So even if `LockModule` has no `transactions`, such a call may have the option `transaction`,
 * and runs just as it would without the option. The class reads the metadata of the strategy factories, so it also works when a test has
 * replaced the strategies with `replaceLocks`.
 */
export class StrategyTransactions {
  private readonly factories: ReturnType<typeof strategyFactories>;

  constructor(
    private readonly options: LockModuleOptions,
    private readonly strategies: LockStrategyProvider,
  ) {
    this.factories = strategyFactories(options);
  }

  /**
   * Whether a call's option `transaction` is already fulfilled by its locks. That is the case if each key is locked by a strategy whose
   * lock is itself a transaction on the requested data source, such as `typeormLock()`, and `LockModule` has no option `transactions`.
   */
  covers(keys: readonly string[], params: TransactionParams): boolean {
    if (params.transaction === false || this.options.transactions !== undefined) return false;
    return keys.every((key) =>
      this.providesTransaction(this.strategies.nameFor(key, params.strategy), resourceOf(key), params),
    );
  }

  /**
   * Whether a method's option `transaction` may be fulfilled by its locks, because they are transactions themselves, as with
   * `typeormLock()`. This is for the startup, when the keys are unknown. If the strategy depends on a call's arguments, one fitting
   * strategy is enough.
   */
  mayCover(resources: readonly string[], params: TransactionParams): boolean {
    return this.matchesOf(resources, params).every((matches) => matches.includes(true));
  }

  /**
   * Whether `transaction: false` has no effect on a method: its lock is certainly a transaction itself, as with `typeormLock()`, and the
   * option switches off no other transaction.
   */
  ignoresFalse(resources: readonly string[], strategy: TransactionParams['strategy']): boolean {
    const params = { strategy, transaction: this.options.defaults?.transaction || true };
    return this.matchesOf(resources, params).some((matches) => !matches.includes(false));
  }

  /**
   * Returns one list for each resource (the first segment of a key) of a method. The list says, for each strategy that may lock the
   * resource, whether that strategy's lock is itself the transaction that the method asks for.
   */
  private matchesOf(
    resources: readonly string[],
    params: TransactionParams,
  ): readonly (readonly boolean[])[] {
    const { strategies } = this;
    return (resources.length === 0 ? [''] : resources).map((resource) => {
      const name = resource === '' ? params.strategy : strategies.nameForResource(resource, params.strategy);
      return (name === undefined ? strategies.names : [name]).map((each) =>
        this.providesTransaction(each, resource, params),
      );
    });
  }

  private providesTransaction(
    name: string,
    resource: string,
    { strategy, transaction }: TransactionParams,
  ): boolean {
    const { factories } = this;
    // In a test, the doubles of `TestLocks` have no option `resources`, so every key gets the default strategy. To get the same result as
    // in production, look for the real strategy whose `resources` include the key's first segment.
    const claimants = name === DEFAULT_STRATEGY && strategy === undefined ? Object.values(factories) : [];
    const metadata =
      claimants.map(metadataOf).find(({ resources }) => resources?.includes(resource)) ??
      metadataOf(factories[name]);
    if (metadata.transactions === undefined)
      return transaction === true && this.strategies.get(name).locksInTransaction === true;
    return transaction === true || transaction === (metadata.dataSource ?? 'default');
  }
}
