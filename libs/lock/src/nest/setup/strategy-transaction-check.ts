import { metadataOf } from '../../contracts/internal/factory-metadata.js';
import type { LockOptions } from '../../contracts/options/lock-options.js';
import { resourceOf } from '../../contracts/keys/lock-key.js';
import { DEFAULT_STRATEGY, type LockStrategyProvider } from '../../core/execution/lock-strategy.provider.js';
import { strategyFactories, type LockModuleOptions } from './lock-module-options.js';

type TransactionParams = Pick<LockOptions, 'strategy' | 'transaction'>;

/**
 * Tells whether a call's lock strategy already provides the transaction that the call asks for.
 *
 * `typeormLock()` locks inside a database transaction. So a call with that strategy may have `transaction: true` even if `LockModule` has
 * no option `transactions`. The call then runs exactly as it would without `transaction: true`.
 *
 * This class reads the configured strategy factories, so it also works after a test has replaced the strategies with `replaceLocks`.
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
   * Whether a call's locks already provide the transaction that its option `transaction` asks for. Two things must be true:
   * - Each key's strategy locks inside a database transaction on the requested data source, as `typeormLock()` does.
   * - `LockModule` has no option `transactions`, which would otherwise provide the transaction.
   */
  covers(keys: readonly string[], params: TransactionParams): boolean {
    if (params.transaction === false || this.options.transactions !== undefined) return false;
    return keys.every((key) =>
      this.providesTransaction(this.strategies.nameFor(key, params.strategy), resourceOf(key), params),
    );
  }

  /**
   * Whether a method's strategies could provide the transaction that the method asks for. `typeormLock()` can, because it locks inside a
   * database transaction.
   *
   * This check runs at startup, when the arguments of calls are unknown. If the arguments decide between several strategies, it is enough
   * that one of them provides the transaction.
   */
  mayCover(resources: readonly string[], params: TransactionParams): boolean {
    return this.matchesOf(resources, params).every((matches) => matches.includes(true));
  }

  /**
   * Whether a method would run in a transaction even with `transaction: false`. That is so if one of its keys belongs to a strategy that
   * locks inside a database transaction, as `typeormLock()` does.
   *
   * A key is disregarded if a call's arguments could select another kind of strategy for it. The result is also false if the module's
   * default transaction is on a different data source, because `transaction: false` then switches that one off.
   */
  ignoresFalse(resources: readonly string[], strategy: TransactionParams['strategy']): boolean {
    const params = { strategy, transaction: this.options.defaults?.transaction || true };
    return this.matchesOf(resources, params).some((matches) => !matches.includes(false));
  }

  /**
   * Tells, for each key of a method, which strategies would lock it inside the database transaction that the method asks for, as
   * `typeormLock()` can. Returns one list per item of `resources`, with one boolean for each strategy that might lock such a key.
   *
   * @param resources - the part of each key before its first colon, such as `stock` for `stock:<id>`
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
    // Finds the strategy that would lock this key in production. A strategy can reserve keys with its option `resources`: `['stock']`
    // reserves `stock:<id>`. A test double lacks that option, so in a test every key seems to have the default strategy. So search the
    // factories of the real strategies instead.
    const claimants = name === DEFAULT_STRATEGY && strategy === undefined ? Object.values(factories) : [];
    const metadata =
      claimants.map(metadataOf).find(({ resources }) => resources?.includes(resource)) ??
      metadataOf(factories[name]);
    if (metadata.transactions === undefined)
      return transaction === true && this.strategies.get(name).locksInTransaction === true;
    return transaction === true || transaction === (metadata.dataSource ?? 'default');
  }
}
