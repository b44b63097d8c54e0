import { setTimeout as pause } from 'node:timers/promises';
import type { Circus } from '@jest/types';
import type { EnvironmentContext, JestEnvironmentConfig } from '@jest/environment';
import { TestEnvironment } from 'jest-environment-node';
import { isCi, NotRun, notRun } from './not-run';
import { catchPrinted } from './printed';
import { declareBuiltIns } from './sandbox/built-ins';
import { reuseCompiledModules } from './sandbox/compiled-modules';
import { stopServersOf } from './servers/throwaway-server';

/**
 * Jest's environment for Node, with four additions:
 *
 * - A test or hook that throws `NotRun` is skipped, with the reason in its title. Jest can't skip a test that has begun.
 * - A test that ran out of time must end before the next one begins. Jest would let it run on beside the next.
 * - Servers that a file has not stopped are stopped. A hook would run too early, before the file's own `afterAll`.
 * - What a test prints is shown only if the test fails, or with `--silent=false`. A test asserts on it with `printed()`.
 *
 * The files in `sandbox` make it faster.
 */
export default class LockTestEnvironment extends TestEnvironment {
  private readonly blocksNotRun = new Set<Circus.DescribeBlock>();
  /** Resolves when the body of the latest test has ended. */
  private latestBody: Promise<unknown> = Promise.resolve();
  private isStuck = false;
  private printed: string[] = [];
  private readonly console: Console;
  private readonly showsAll: boolean;

  constructor(config: JestEnvironmentConfig, context: EnvironmentContext) {
    super(config, context);
    this.console = context.console;
    this.showsAll = config.globalConfig.silent === false;
    // Node prints these outside of the sandbox. `pg` has one for parallel queries, which tests send on purpose.
    process.noDeprecation = !this.showsAll;
    if (this.context === null) return;
    declareBuiltIns(this.context);
    // Coverage counts positions in the code as Jest compiles it.
    if (!config.globalConfig.collectCoverage) reuseCompiledModules(this.context);
  }

  override async setup(): Promise<void> {
    await super.setup();
    this.printed = catchPrinted(this.global);
    // `describeLockStrategy` finds it among the globals.
    this.global.notRun = notRun;
  }

  async handleTestEvent(event: Circus.Event, state: Circus.State): Promise<void> {
    if (event.name === 'test_started' && !event.test.concurrent) {
      await this.runAlone(event.test, state.testTimeout);
    } else if (event.name === 'test_done') {
      // Later errors come from `afterEach`, which clears up what was never set up.
      const reason = reasonNotToRun([event.test.errors[0]].flat()[0]);
      if (reason !== undefined) skipTest(event.test, reason);
      this.showPrinted(event.test.name, event.test.errors.length > 0);
    } else if (event.name === 'hook_failure') {
      const { type, parent } = event.hook;
      const reason = reasonNotToRun(event.error);
      if (type === 'beforeAll' && reason !== undefined) this.skipBlock(parent, reason);
      if (type === 'afterAll' && this.blocksNotRun.has(parent)) state.unhandledErrors.pop();
    } else if (event.name === 'run_finish') {
      this.showPrinted('afterAll', state.unhandledErrors.length > 0);
      // Dropping a database loads modules, which Jest refuses in `teardown`.
      await stopServersOf(this.global);
    }
  }

  override async teardown(): Promise<void> {
    await stopServersOf(this.global);
    await super.teardown();
  }

  private showPrinted(title: string, hasFailed: boolean): void {
    const text = this.printed.splice(0).join('');
    if (text !== '' && (hasFailed || this.showsAll)) this.console.log(`Printed by "${title}":\n${text}`);
  }

  private skipBlock(block: Circus.DescribeBlock, reason: string): void {
    this.blocksNotRun.add(block);
    block.mode = 'skip';
    for (const hook of block.hooks) if (hook.type === 'beforeAll') hook.fn = () => undefined;
    for (const child of block.children) {
      if (child.type === 'describeBlock') this.skipBlock(child, reason);
      // A hook that failed before is still a failure.
      else if (child.errors.length === 1) skipTest(child, reason);
      else block.mode = undefined;
    }
  }

  private async runAlone(test: Circus.TestEntry, limit: number): Promise<void> {
    this.isStuck ||= !(await endsWithin(this.latestBody, limit));
    if (this.isStuck)
      test.errors.push(new NotRun('An earlier test of the file ran out of time and never ended.'));
    // A proxy keeps the number of parameters, which tells Jest whether the test takes `done`.
    test.fn = new Proxy(test.fn, {
      apply: (body, context, parameters): unknown => {
        const result: unknown = Reflect.apply(body, context, parameters);
        this.latestBody = Promise.allSettled([result]);
        return result;
      },
    });
  }
}

/** Compares names, because each test file has its own copy of the classes. */
function reasonNotToRun(error: unknown): string | undefined {
  const { name, message, cause } = (error ?? {}) as Partial<Error>;
  if (name === 'NotRun' || (name === 'MissingServer' && !isCi())) return message;
  return cause === undefined ? undefined : reasonNotToRun(cause);
}

/** The title carries the reason to `closing-line.reporter.js`, which runs in another process. */
function skipTest(test: Circus.TestEntry, reason: string): void {
  test.name += ` [not run: ${reason}]`;
  test.mode = 'skip';
  test.status = 'skip';
  test.errors = [];
}

async function endsWithin(work: Promise<unknown>, limit: number): Promise<boolean> {
  const timer = new AbortController();
  try {
    return await Promise.race([work.then(() => true), pause(limit, false, { signal: timer.signal })]);
  } finally {
    timer.abort();
  }
}
