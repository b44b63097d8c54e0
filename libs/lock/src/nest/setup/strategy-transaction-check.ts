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
   * Whether a method may get the transaction that it asks for from its locks alone. That works with `typeormLock()`, which locks inside a
   * database transaction. This is for the startup, when the keys are unknown. If the strategy depends on a call's arguments, one fitting
   * strategy is enough.
   */
  mayCover(resources: readonly string[], params: TransactionParams): boolean {
    return this.matchesOf(resources, params).every((matches) => matches.includes(true));
  }

  /**
   * Whether a method would run in a transaction although it has `transaction: false`. That happens if its strategy locks inside a database
   * transaction, as `typeormLock()` does. The result is true only if that is certain, and the option switches off no other transaction.
   */
  ignoresFalse(resources: readonly string[], strategy: TransactionParams['strategy']): boolean {
    const params = { strategy, transaction: this.options.defaults?.transaction || true };
    return this.matchesOf(resources, params).some((matches) => !matches.includes(false));
  }

  /**
   * Tells which strategies lock inside the database transaction that a method asks for, as `typeormLock()` can. The result has one list per
   * resource, which is the first segment of a key, such as `stock` in `stock:<id>`. Each list has one boolean per strategy that may lock
   * that resource.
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
    // Finds the strategy that locks this key in production. A strategy can list the first segments of its keys in its option `resources`. A
    // test double lacks that option, so in a test every key gets the default strategy. That is why the real strategies' factories are
    // searched here.
    const claimants = name === DEFAULT_STRATEGY && strategy === undefined ? Object.values(factories) : [];
    const metadata =
      claimants.map(metadataOf).find(({ resources }) => resources?.includes(resource)) ??
      metadataOf(factories[name]);
    if (metadata.transactions === undefined)
      return transaction === true && this.strategies.get(name).locksInTransaction === true;
    return transaction === true || transaction === (metadata.dataSource ?? 'default');
  }
}
