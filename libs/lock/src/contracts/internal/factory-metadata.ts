import type { LockStrategy, LockStrategyFactory } from '../lock-strategy.js';
import type { LockTransactionsFactory } from '../lock-transactions.js';
import { processGlobal } from '../../utils/process-global.js';

/** What `replaceLocks` must know of a strategy. It can't build one, because that may connect to the store. */
export interface FactoryMetadata {
  /** The `resources` of the strategy. */
  readonly resources?: readonly string[] | undefined;
  /** Only where the lock is a transaction: the same transactions without a lock. */
  readonly transactions?: LockTransactionsFactory;
  /** The name of the data source of those transactions. Undefined for the default one. */
  readonly dataSource?: string | undefined;
}

const facts = processGlobal('factory-facts', () => new WeakMap<LockStrategyFactory, FactoryMetadata>());

/** If a factory has passed Nest's container, its proxy still shows this property, and a wrapper of it this metadata. */
const FACTS = Symbol.for('nestjs-distributed-lock:facts');

/** Notes the facts of a factory, and returns the factory. */
export function withMetadata(given: FactoryMetadata, factory: LockStrategyFactory): LockStrategyFactory {
  facts.set(factory, given);
  Reflect.defineMetadata(FACTS, given, factory);
  return Object.defineProperty(factory, FACTS, { value: given, configurable: true });
}

/** Empty for a factory of the application's own. */
export function metadataOf(factory: LockStrategyFactory): FactoryMetadata {
  const wrapper = Object(factory) as object;
  return (facts.get(factory) ??
    Reflect.get(wrapper, FACTS) ??
    Reflect.getMetadata(FACTS, wrapper) ??
    {}) as FactoryMetadata;
}

const names = processGlobal('strategy-names', () => new WeakMap<LockStrategy, string>());

/** Notes what users write to get a strategy, such as `sqlLock()`, and returns the strategy. */
export function named<Strategy extends LockStrategy>(name: string, strategy: Strategy): Strategy {
  names.set(strategy, name);
  return strategy;
}

/** For the log. A strategy of the application's own has the name of its class. */
export function strategyNameOf(strategy: LockStrategy): string {
  const name = names.get(strategy) ?? strategy.constructor?.name;
  return name && name !== 'Object' ? name : 'a strategy of your own';
}
