/**
 * Gives locked calls in tests the transactions that they would have in production. `typeormLock()` locks inside a database transaction, so
 * each of its calls has one. The in-memory locks from `replaceLocks()` begin none.
 *
 * So a call that would use `typeormLock()` runs as if it had the option `transaction`. This file lists the transactions that such a call
 * needs, the outermost first, and calls that list a **route**. The option's value is then the name of the route.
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

/**
 * One of the transactions that a test opens around a locked method, to imitate production. A method may need several, one inside another.
 */
interface Step {
  readonly transactions: LockTransactions;
  readonly dataSource?: string;
}

/** The parts of the application under test that {@link ImplicitTransactions} needs. */
export interface ImplicitTransactionsParts {
  /** The factories of the strategies that the application uses in production, by name. */
  readonly factories: Readonly<Record<string, LockStrategyFactory>>;
  readonly strategies: LockStrategyProvider;
  /** The `transactions` that the application has given to `LockModule`, if any. */
  readonly configured: LockTransactions | undefined;
  readonly get: StrategyContext['get'];
}

const TYPES: readonly string[] = ['postgres', 'mysql', 'mariadb', ...SQLITE_TYPES];

/**
 * Runs the transactions of calls under `replaceLocks`: those that the application has configured, and those that the replaced
 * `typeormLock()` would have begun by itself.
 */
export class ImplicitTransactions extends LockTransactions {
  private readonly byStrategy = new Map<string, LockTransactions>();
  /** For each resource (the first segment of a key), the name of the production strategy that lists it in its option `resources`. */
  private readonly claims = new Map<string, string>();
  private readonly configured: LockTransactions;
  private readonly routes = new Map<string | undefined, readonly Step[]>();

  constructor(private readonly app: ImplicitTransactionsParts) {
    super();
    this.configured = app.configured ?? new MissingTransactions();
    for (const [strategy, factory] of Object.entries(app.factories)) {
      // Reads from the strategy's factory which keys it locks in production (`resources`), and which transactions it begins. This metadata
      // is missing if the application wraps the factory in its own function. Tests then assume that the default strategy locks those keys,
      // and may run their methods without a transaction.
      const { resources = [], transactions } = metadataOf(factory);
      for (const resource of resources) this.claims.set(resource, strategy);
      if (transactions !== undefined) this.byStrategy.set(strategy, transactions({ strategy, get: app.get }));
    }
  }

  /**
   * Whether the application uses `typeormLock()` in production, which runs each call in a transaction. Only then must tests imitate such
   * transactions.
   */
  get isNeeded(): boolean {
    return this.byStrategy.size > 0;
  }

  /**
   * Lists the transactions that a locked call would get in production, so that the test can imitate them. Saves that list, and returns a
   * name by which {@link run} finds it. Returns undefined if `typeormLock()` would begin no transaction for the call.
   */
  routeOf({ keys }: CallSpec, options: ResolvedLockOptions): string | undefined {
    // A lock with several holders gets no implicit transaction, because `typeormLock()` doesn't support such locks.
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

  /**
   * Returns the name of the strategy that would lock this key in production. A strategy can claim keys by their first segment, with its
   * option `resources`. The in-memory test strategies lack that option, so those claims are looked up here.
   */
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
