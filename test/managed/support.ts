import { Logger } from '@nestjs/common';
import type { LockStrategy, LockStrategyFactory } from 'nestjs-distributed-lock';
import { runCommand } from '../../libs/lock/src/cli/command-dispatcher';
import { eventually } from '../support/eventually';
import { request } from '../support/redis-locks';

/** Starts strategies, records their warnings, and closes them after each test. */
export function useStrategies() {
  const made: LockStrategy[] = [];
  const warnings: string[] = [];
  beforeEach(() => {
    warnings.length = 0;
    jest.spyOn(Logger.prototype, 'warn').mockImplementation((line) => void warnings.push(String(line)));
    jest.spyOn(Logger.prototype, 'log').mockImplementation();
  });
  afterEach(async () => {
    await Promise.all(made.splice(0).map(async (strategy) => strategy.close?.()));
    jest.restoreAllMocks();
  });
  return {
    warnings,
    warned: (line: RegExp): Promise<void> =>
      eventually(`a warning matches ${line}`, () => warnings.some((each) => line.test(each)), 60_000),
    start: async (factory: LockStrategyFactory): Promise<LockStrategy> => {
      const strategy = factory({ strategy: 'default', get: () => undefined as never });
      made.push(strategy);
      await strategy.connect?.();
      return strategy;
    },
  };
}

export async function lockOnce(strategy: LockStrategy, key = 'stock:1'): Promise<void> {
  await (await strategy.acquire(request({ key }))).release();
}

/** The lease outlasts the wait, so only a message can bring the waiter its lock. */
export async function handOff(holder: LockStrategy, waiter: LockStrategy, key = 'stock:1'): Promise<void> {
  const wanted = request({ key, ttl: 600_000 });
  const held = await holder.acquire(wanted);
  const waiting = waiter.acquire(wanted);
  await eventually('it waits', async () => (await holder.inspect?.(key))?.waiters.length === 1);
  await held.release();
  expect(await holder.inspect?.(key)).toMatchObject({ held: true, waiters: [] });
  await (await waiting).release();
}

/** Runs the command without a terminal. */
export async function command(
  args: readonly string[],
  environment: NodeJS.ProcessEnv = {},
  run = runCommand,
) {
  let [printed, said] = ['', ''];
  const code = await run(args, {
    environment,
    version: '',
    print: (text) => void (printed += text),
    say: (text) => void (said += text),
  });
  return { code, printed, said };
}
