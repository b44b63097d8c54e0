import { within } from '../strategy-contract/assertions.js';
import {
  globalRunner,
  type MochaSuite,
  type TestRunner,
} from '../strategy-contract/describe-lock-strategy.js';
import { LayerBench } from './layer-bench.js';
import type { DataLayerUnderTest } from './layer-under-test.js';
import { EVERY_LAYER_CASES, ROUTED_LAYER_CASES, WATCHING_LAYER_CASES } from './layer.cases.js';
import { CASE_TIMEOUT_MS } from './transaction-bench.js';

/**
 * Registers a test for each promise of a data layer. Run it on a throwaway PostgreSQL, MySQL or MariaDB. It makes and drops a table
 * of its own, and creates `distributed_lock` if that is missing. It needs no Redis.
 *
 * @example
 * ```ts
 * describeDataLayer({
 *   name: 'pg',
 *   module: () => ({ imports: [DatabaseModule] }),
 *   transactions: dataLayerTransactions((nest) => nest.get<Database>(Database).layer),
 *   query: (sql, nest) => nest.get<Database>(Database).query(sql),
 * });
 * ```
 *
 * @param runner - registers the tests; the globals unless given
 *
 * @publicApi
 */
export function describeDataLayer(
  subject: DataLayerUnderTest,
  runner: TestRunner = globalRunner('describeDataLayer'),
): void {
  const bench = new LayerBench(subject);
  const limit = 2 * CASE_TIMEOUT_MS;
  const cases = {
    ...EVERY_LAYER_CASES,
    ...(subject.isRouted === true && ROUTED_LAYER_CASES),
    ...(subject.transaction !== undefined && WATCHING_LAYER_CASES),
  };
  runner.describe(`the contract of the data layer ${subject.name}`, function (this: MochaSuite | void): void {
    if (typeof this?.timeout === 'function') this.timeout(limit);
    runner.afterAll(() => bench.close(), limit);
    for (const [title, run] of Object.entries(cases)) {
      const test = async (): Promise<void> => {
        const reason = await within(
          'the case ends. Is each connection given back',
          CASE_TIMEOUT_MS,
          bench.prepare().then(() => run(bench)),
        );
        if (reason !== undefined) runner.notRun?.(reason);
      };
      runner.it(title, test, limit);
    }
  });
}
