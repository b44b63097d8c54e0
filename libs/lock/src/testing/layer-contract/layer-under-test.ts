import type { ModuleMetadata } from '@nestjs/common';
import type { StrategyContext } from '../../contracts/lock-strategy.js';
import type { LockTransactionsFactory } from '../../contracts/lock-transactions.js';

/**
 * What `describeDataLayer` needs to start an application with a data layer. Its pool must have five connections or more.
 *
 * @publicApi
 */
export interface DataLayerUnderTest {
  /** For the title of the suite. */
  readonly name: string;
  /** The imports and providers that the layer needs. It is called once, and may be async. The suite closes the application. */
  readonly module: () => ModuleMetadata | Promise<ModuleMetadata>;
  /** What the application gives to `LockModule.forRoot`. */
  readonly transactions: LockTransactionsFactory;
  /**
   * Sends a statement the way your services do, so that it joins the transaction of a locked method. It is called outside locks, too.
   * Resolves to the rows, to `{ rows }` or to `[rows, …]`.
   */
  readonly query: (sql: string, nest: StrategyContext) => PromiseLike<unknown>;
  /**
   * Whether the layer has the method `route`. The suite then also checks queries that a locked method doesn't await, and queries that are
   * sent after its transaction has ended.
   */
  readonly isRouted?: boolean;
  /** For a layer with `watch`: runs work in a transaction of the application, the way your services do. */
  readonly transaction?: (work: () => Promise<unknown>, nest: StrategyContext) => PromiseLike<unknown>;
}
