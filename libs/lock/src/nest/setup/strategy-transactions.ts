import { metadataOf } from '../../contracts/internal/factory-metadata.js';
import type { LockOptions } from '../../contracts/options/lock-options.js';
import { resourceOf } from '../../contracts/keys/lock-key.js';
import { DEFAULT_STRATEGY, type LockStrategyProvider } from '../../core/execution/lock-strategy.provider.js';
import { strategyFactories, type LockModuleOptions } from './lock-module-options.js';

type Wish = Pick<LockOptions, 'strategy' | 'transaction'>;

/**
 * The lock of `typeormLock()` is a transaction. So in an application without `transactions`, its calls may have the option
 * `transaction`, and run as they do without that option. The facts of the factories tell this also under `replaceLocks`.
 */
export class OwnTransactions {
  private readonly factories: ReturnType<typeof strategyFactories>;

  constructor(
    private readonly options: LockModuleOptions,
    private readonly strategies: LockStrategyProvider,
  ) {
    this.factories = strategyFactories(options);
  }

  /** Whether each lock of a call is the transaction that the call asks for. */
  covers(keys: readonly string[], wish: Wish): boolean {
    if (wish.transaction === false || this.options.transactions !== undefined) return false;
    return keys.every((key) =>
      this.isWanted(this.strategies.nameFor(key, wish.strategy), resourceOf(key), wish),
    );
  }

  /** The same for a method, at the start. Where only a call shows the strategy, any strategy will do. */
  mayCover(resources: readonly string[], wish: Wish): boolean {
    return this.answersOf(resources, wish).every((answers) => answers.includes(true));
  }

  /** Whether a method with `transaction: false` is sure to get a transaction, and that option switches no other one off. */
  ignoresFalse(resources: readonly string[], strategy: Wish['strategy']): boolean {
    const wish = { strategy, transaction: this.options.defaults?.transaction || true };
    return this.answersOf(resources, wish).some((answers) => !answers.includes(false));
  }

  /** Per resource of a method, and per strategy that may lock it: whether that lock is the wanted transaction. */
  private answersOf(resources: readonly string[], wish: Wish): readonly (readonly boolean[])[] {
    const { strategies } = this;
    return (resources.length === 0 ? [''] : resources).map((resource) => {
      const name = resource === '' ? wish.strategy : strategies.nameForResource(resource, wish.strategy);
      return (name === undefined ? strategies.names : [name]).map((each) =>
        this.isWanted(each, resource, wish),
      );
    });
  }

  private isWanted(name: string, resource: string, { strategy, transaction }: Wish): boolean {
    const { factories } = this;
    // `TestLocks` claim no resources.
    const claimants = name === DEFAULT_STRATEGY && strategy === undefined ? Object.values(factories) : [];
    const facts =
      claimants.map(metadataOf).find(({ resources }) => resources?.includes(resource)) ??
      metadataOf(factories[name]);
    if (facts.transactions === undefined)
      return transaction === true && this.strategies.get(name).locksInTransaction === true;
    return transaction === true || transaction === (facts.dataSource ?? 'default');
  }
}
