/** Attaches metadata to strategies and their factories, for code that must know a strategy without building it, or name it in the log. */
import type { LockStrategy, LockStrategyFactory } from '../lock-strategy.js';
import type { LockTransactionsFactory } from '../lock-transactions.js';
import { processGlobal } from '../../utils/process-global.js';

/**
 * What the test helper `replaceLocks` must know about a strategy in order to replace it. The helper can't build the strategy to find out,
 * because that may connect to the store.
 */
export interface FactoryMetadata {
  /** The strategy's `resources`: the first segments of the keys that it locks, such as `stock`. */
  readonly resources?: readonly string[] | undefined;
  /**
   * Set if the strategy locks inside a database transaction, as `typeormLock()` does. This factory lets the test's replacement give locked
   * methods the same transactions, without the lock.
   */
  readonly transactions?: LockTransactionsFactory;
  /** The name of the data source on which the strategy runs its transactions. Undefined for the default one. */
  readonly dataSource?: string | undefined;
}

const metadataByFactory = processGlobal(
  'factory-facts',
  () => new WeakMap<LockStrategyFactory, FactoryMetadata>(),
);

/**
 * The key for the metadata of a strategy's factory, such as the function that `redisLock()` returns. Nest may replace that function by a
 * proxy or a wrapper, which the WeakMap above doesn't know. So the metadata is also stored under this key: as a property, which a proxy
 * exposes, and with `Reflect.defineMetadata`, whose data a wrapper gets.
 */
const METADATA = Symbol.for('nestjs-distributed-lock:facts');

/** Attaches metadata to a factory, and returns the factory. */
export function withMetadata(given: FactoryMetadata, factory: LockStrategyFactory): LockStrategyFactory {
  metadataByFactory.set(factory, given);
  Reflect.defineMetadata(METADATA, given, factory);
  return Object.defineProperty(factory, METADATA, { value: given, configurable: true });
}

/** The metadata of a factory. It is empty for a custom strategy. */
export function metadataOf(factory: LockStrategyFactory): FactoryMetadata {
  const wrapper = Object(factory) as object;
  return (metadataByFactory.get(factory) ??
    Reflect.get(wrapper, METADATA) ??
    Reflect.getMetadata(METADATA, wrapper) ??
    {}) as FactoryMetadata;
}

const names = processGlobal('strategy-names', () => new WeakMap<LockStrategy, string>());

/** Records the name under which users know a strategy, such as `sqlLock()`, and returns the strategy. */
export function withStrategyName<Strategy extends LockStrategy>(name: string, strategy: Strategy): Strategy {
  names.set(strategy, name);
  return strategy;
}

/** The name of a strategy for the log. A custom strategy has the name of its class. */
export function strategyNameOf(strategy: LockStrategy): string {
  const name = names.get(strategy) ?? strategy.constructor?.name;
  return name && name !== 'Object' ? name : 'a strategy of your own';
}
