import { memoryLock } from '../../stores/memory/index.js';
import { Arena } from './test-arena.js';
import { withHoldAtLeast } from './contract-case.js';
import { describeLockStrategy } from './describe-lock-strategy.js';
import type { StrategyUnderTest } from './strategy-under-test.js';

const subject: StrategyUnderTest = {
  name: 'a lock without forceRelease',
  traits: { scope: 'process', order: 'strict', fencing: false },
  create: () => (context) => Object.assign(memoryLock()(context), { forceRelease: undefined }),
};

describe('the contract under Mocha', () => {
  it('finds its hook `after`, and sets the time limit on the suite', () => {
    const suite = { timeout: jest.fn() };
    const mocha = {
      describe: (_title: string, body: () => void) => body.call(suite),
      it: jest.fn(),
      afterEach: jest.fn(),
      after: jest.fn(),
      afterAll: undefined,
    };
    const jestGlobals = { describe, it, afterEach, afterAll, after: undefined };
    Object.assign(globalThis, mocha);
    try {
      describeLockStrategy(subject);
    } finally {
      Object.assign(globalThis, jestGlobals);
    }
    const [, , limit] = mocha.it.mock.calls[0] as [string, unknown, number];
    expect(mocha.after).toHaveBeenCalledTimes(1);
    expect(suite.timeout.mock.calls).toEqual([[limit]]);
  });
});

describe('a case of the contract', () => {
  it('is reported as not run when the strategy lacks what it tests', async () => {
    const tests: (() => Promise<void>)[] = [];
    const hooks: (() => Promise<void>)[] = [];
    const notRun = jest.fn();
    describeLockStrategy(subject, {
      describe: (_title, body) => body(),
      it: (title, body) => title.includes('forced release') && tests.push(body),
      afterEach: (body) => hooks.push(body),
      afterAll: (body) => hooks.push(body),
      notRun,
    });
    for (const step of [...tests, ...hooks]) await step();
    expect(notRun.mock.calls).toEqual([['The strategy has no forceRelease.']]);
  });

  it('is inconclusive only when every try was set up too late', async () => {
    const arena = new Arena(subject);
    await withHoldAtLeast(arena, async () => 600);
    expect(arena.inconclusive).toBeUndefined();
    await withHoldAtLeast(arena, async (holdAtLeast) => holdAtLeast);
    expect(arena.inconclusive).toContain('too busy');
  });
});
