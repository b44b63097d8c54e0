/**
 * The lock of `typeormLock()` is a transaction, and that of `TestLocks` is none. So under `replaceLocks`, a call that has that strategy
 * in production runs as if it had the option `transaction`. The option's value names a **route**: the transactions that the call
 * runs in, the outermost first.
 */
import { metadataOf } from '../../contracts/internal/factory-metadata.js';
import type { ResolvedLockOptions } from '../../contracts/options/lock-options.js';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { resourceOf } from '../../contracts/keys/lock-key.js';
import type { LockStrategyFactory, StrategyContext } from '../../contracts/lock-strategy.js';
import {
  ADD_TRANSACTIONS,
  keysOf,
  LockTransactions,
  type TransactionRequest,
} from '../../contracts/lock-transactions.js';
import { dataSourceOf } from '../../core/call/transaction-port.js';
import type { CallSpec } from '../../core/call/call-spec.js';
import { DEFAULT_STRATEGY, type LockStrategyProvider } from '../../core/execution/lock-strategy.provider.js';
import { lenientOnSqlite, SQLITE_TYPES } from './sqlite-transactions.js';

/** One transaction of a route. */
interface Step {
  readonly transactions: LockTransactions;
  readonly dataSource?: string;
}

/** What {@link ImplicitTransactions} work with. */
export interface ImplicitTransactionsParts {
  /** The strategies of production. */
  readonly factories: Readonly<Record<string, LockStrategyFactory>>;
  readonly strategies: LockStrategyProvider;
  /** The `transactions` of the application. */
  readonly configured: LockTransactions | undefined;
  readonly get: StrategyContext['get'];
}

const TYPES: readonly string[] = ['postgres', 'mysql', 'mariadb', ...SQLITE_TYPES];

/** The configured transactions, and those that the replaced strategies would have begun. */
export class ImplicitTransactions extends LockTransactions {
  private readonly byStrategy = new Map<string, LockTransactions>();
  /** The names of strategies by the resources that they claim in production. */
  private readonly claims = new Map<string, string>();
  private readonly configured: LockTransactions;
  private readonly routes = new Map<string | undefined, readonly Step[]>();

  constructor(private readonly app: ImplicitTransactionsParts) {
    super();
    this.configured = app.configured ?? new MissingTransactions();
    for (const [strategy, factory] of Object.entries(app.factories)) {
      // A function of the application around a strategy hides this metadata. The keys of that strategy's `resources` then get the default
      // strategy's settings, and may lose their transaction.
      const { resources = [], transactions } = metadataOf(factory);
      for (const resource of resources) this.claims.set(resource, strategy);
      if (transactions !== undefined) this.byStrategy.set(strategy, transactions({ strategy, get: app.get }));
    }
  }

  /** Whether a strategy of production is `typeormLock()`. */
  get isNeeded(): boolean {
    return this.byStrategy.size > 0;
  }

  /** The name of the call's route. Undefined if it has no implicit transaction. */
  routeOf({ keys }: CallSpec, options: ResolvedLockOptions): string | undefined {
    // `typeormLock()` has no shared locks.
    if (options.limit !== undefined) return undefined;
    const names = [...new Set(keys.map((key) => this.strategyOf(key, options)))].sort();
    const usable = names.flatMap((name) => {
      const transactions = this.byStrategy.get(name);
      return transactions !== undefined && isUsable(transactions) ? [{ name, transactions }] : [];
    });
    if (usable.length === 0) return undefined;
    const steps: Step[] = usable.map(({ transactions }) => ({ transactions: lenientOnSqlite(transactions) }));
    if (options.transaction !== false)
      steps.push({ transactions: this.configured, dataSource: dataSourceOf(options) });
    const route = `typeormLock() ${JSON.stringify([usable.map(({ name }) => name), options.transaction])}`;
    this.routes.set(route, steps);
    return route;
  }

  override run<T>(request: TransactionRequest, work: () => Promise<T>): Promise<T> {
    const steps = this.routes.get(request.dataSource);
    if (steps === undefined) return this.configured.run(request, work);
    return steps.reduceRight(
      (inner, { transactions, dataSource }) =>
        () =>
          transactions.run({ ...request, dataSource }, inner),
      work,
    )();
  }

  override isActive(name?: string): boolean {
    const steps = this.routes.get(name) ?? [{ transactions: this.configured, dataSource: name }];
    return steps.some(({ transactions, dataSource }) => transactions.isActive(dataSource));
  }

  /** `TestLocks` claim no resources, so the provider alone would choose the default strategy. */
  private strategyOf(key: string, { strategy }: ResolvedLockOptions): string {
    const name = this.app.strategies.nameFor(key, strategy);
    if (strategy !== undefined || name !== DEFAULT_STRATEGY) return name;
    return this.claims.get(resourceOf(key)) ?? name;
  }
}

class MissingTransactions extends LockTransactions {
  override run<T>(request: TransactionRequest): Promise<T> {
    const text = `The call of "${keysOf(request)}" has transaction: true, but LockModule has no transactions.`;
    return Promise.reject(new LockConfigurationError(`${text} ${ADD_TRANSACTIONS}`));
  }

  override isActive(): boolean {
    return false;
  }
}

function isUsable(transactions: LockTransactions): boolean {
  const source = transactions.typeormSourceOf?.() as
    | { readonly options: { readonly type: string } }
    | undefined;
  return source !== undefined && TYPES.includes(source.options.type);
}
