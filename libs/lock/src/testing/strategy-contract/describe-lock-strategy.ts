/**
 * The contract suite has one test for each guarantee that a lock strategy must keep. Authors of custom strategies can run it, too.
 *
 *     describeLockStrategy(subject)        registers a test per case that applies to the strategy's traits
 *       └─ *.cases.ts                      the tests, grouped by topic
 *            └─ Arena                      the fixture: gives each test its keys, applications and contenders
 *                 ├─ ContractApplication   a Nest application with the strategy
 *                 └─ Contender             a client that competes for locks, without Nest. It runs:
 *                      ├─ in this process, if the strategy locks only within one process
 *                      └─ in a child process, which tests can kill or pause, if processes share the locks
 */
import { checkKnownOptions, type OptionNames } from '../../contracts/options/unknown-option-check.js';
import { applicationCases } from './application.cases.js';
import { Arena } from './test-arena.js';
import { SCALE } from './assertions.js';
import type { ContractCase } from './contract-case.js';
import { exclusionCases } from './exclusion.cases.js';
import { leaseCases } from './lease.cases.js';
import { limitsCases } from './limits.cases.js';
import type { StrategyUnderTest } from './strategy-under-test.js';
import { tokensCases } from './tokens.cases.js';
import { waitingCases } from './waiting.cases.js';

/** All tests of the suite that a lock strategy must pass. */
export const CONTRACT_CASES: readonly ContractCase[] = [
  ...exclusionCases,
  ...waitingCases,
  ...leaseCases,
  ...limitsCases,
  ...tokensCases,
  ...applicationCases,
];

/**
 * The functions of a test runner with which the suite registers its tests. Jest has them as globals, and so does Vitest with `globals:
 * true`. In Mocha, `afterAll` is called `after`.
 */
export interface TestRunner {
  describe(title: string, body: () => void): void;
  it(title: string, body: () => Promise<void>, limit?: number): void;
  afterEach(body: () => Promise<void>, limit?: number): void;
  afterAll(body: () => Promise<void>, limit?: number): void;
  /**
   * Reports the running test as not run, because it could prove nothing, as when the strategy lacks the tested method. If this function is
   * absent, a warning names the test.
   */
  notRun?(reason: string): void;
}

/** What Mocha passes to the body of `describe` as `this`. */
export interface MochaSuite {
  timeout?(limit: number): void;
}

/**
 * The test runner's timeout, as a multiple of the suite's own timeout for one wait (`patience`). The suite's timeout must come first,
 * because its error says what the test was waiting for.
 */
const LIMIT_PER_PATIENCE = 10;

const OPTIONS: OptionNames<StrategyUnderTest> = {
  name: true,
  traits: true,
  create: true,
  worker: true,
  leftovers: true,
  patience: true,
  ttl: true,
};

/**
 * Registers the tests that a lock strategy must pass. Its `traits` decide which guarantees are tested. If a strategy of your own passes
 * them, it can be given to `LockModule.forRoot`.
 *
 * @example
 * ```ts
 * describeLockStrategy({
 *   name: 'redisLock',
 *   traits: { scope: 'shared', order: 'strict', fencing: true, limits: true },
 *   create: () => redisLock({ url }),
 *   worker: { file: require.resolve('./redis.worker'), env: () => ({ REDIS_URL: url }) },
 * });
 * ```
 *
 * @param subject - the strategy, and the file that creates it in other processes
 * @param runner - the test runner's functions, such as `describe` and `it`. By default, the global ones are used.
 *
 * @publicApi
 */
export function describeLockStrategy(
  subject: StrategyUnderTest,
  runner: TestRunner = globalRunner('describeLockStrategy'),
): void {
  checkKnownOptions('describeLockStrategy', subject, OPTIONS, '');
  const arena = new Arena(subject);
  const limit = LIMIT_PER_PATIENCE * SCALE * arena.patience;
  runner.describe(`the contract of ${subject.name}`, function (this: MochaSuite | void): void {
    // Mocha ignores the timeout arguments below, so the timeout is also set on the suite, from which its tests and hooks inherit it.
    if (typeof this?.timeout === 'function') this.timeout(limit);
    runner.afterEach(() => arena.clear(), limit);
    runner.afterAll(() => arena.close(), limit);
    for (const one of CONTRACT_CASES) {
      if (one.appliesTo(subject.traits)) runner.it(one.title, () => runCase(one, arena, runner), limit);
    }
    if (subject.traits.scope === 'shared') {
      runner.it('lets its process end by itself after it was closed', () => arena.close(), limit);
    }
  });
}

async function runCase({ title, run }: ContractCase, arena: Arena, runner: TestRunner): Promise<void> {
  await run(arena);
  const reason = arena.inconclusive;
  if (reason === undefined) return;
  arena.inconclusive = undefined;
  if (runner.notRun) runner.notRun(reason);
  else process.emitWarning(`Not run for ${arena.subject.name}: "${title}". ${reason}`);
}

export function globalRunner(user: string): TestRunner {
  const globals = globalThis as Partial<TestRunner> & { readonly after?: TestRunner['afterAll'] };
  const { describe, it, afterEach, afterAll = globals.after, notRun } = globals;
  if (describe === undefined || it === undefined || afterEach === undefined || afterAll === undefined) {
    throw new Error(
      `${user} finds no describe, it, afterEach and afterAll (or after): pass them as its second argument.`,
    );
  }
  return { describe, it, afterEach, afterAll, notRun };
}
