import type { ModuleMetadata } from '@nestjs/common';
import type { StrategyContext } from '../../contracts/lock-strategy.js';
import type { LockTransactionsFactory } from '../../contracts/lock-transactions.js';

/**
 * What `describeDataLayer` needs to start an application with a data layer. Its pool must have five connections or more.
 *
 * @publicApi
 */
export interface DataLayerUnderTest {
  /** The name of your data layer, such as `'pg'`. It appears in the title of the test suite. */
  readonly name: string;
  /** The imports and providers that the layer needs. It is called once, and may be async. The suite closes the application. */
  readonly module: () => ModuleMetadata | Promise<ModuleMetadata>;
  /** What the application gives to `LockModule.forRoot`. */
  readonly transactions: LockTransactionsFactory;
  /**
   * A function that sends SQL the way your services do. Inside a locked method, the SQL must run in the method's transaction. The suite
   * also calls it outside locks.
   *
   * It may resolve to an array of rows, to `{ rows }`, or to an array whose first item is the array of rows.
   */
  readonly query: (sql: string, nest: StrategyContext) => PromiseLike<unknown>;
  /**
   * Set this if your data layer implements the optional method `route`, which lets the library intercept queries. The suite then also tests
   * queries that a locked method doesn't await, and queries that are sent after its transaction has ended.
   */
  readonly isRouted?: boolean;
  /**
   * Runs work in a transaction that the application itself begins, the way your services do. Give it if your data layer implements the
   * optional method `watch`, which reports such transactions to the library.
   */
  readonly transaction?: (work: () => Promise<unknown>, nest: StrategyContext) => PromiseLike<unknown>;
}
