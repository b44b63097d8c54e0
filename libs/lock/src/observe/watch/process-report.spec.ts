import type { LockOptions } from '../../contracts/options/lock-options.js';
import type { LockStrategy, StrategyLease } from '../../contracts/lock-strategy.js';
import { LockTracker } from '../../core/diagnostics/lock-tracker.js';
import { respondTo } from './process-report.js';

function use(calls: LockTracker, key: string, options: LockOptions = {}): void {
  const call = calls.began({
    call: { keys: [key], label: 'Shop.sell', options },
    event: { key, strategy: 'default', label: 'Shop.sell' },
    request: { key, waitTime: 0, ttl: 10_000, holdAtLeast: 0 },
    strategy: {} as LockStrategy,
    trace: undefined,
  });
  calls.taken(call, { isLost: false } as StrategyLease);
  calls.ended(call, false);
}

it('answers about a thousand keys at once, though it remembers fifty thousand others', () => {
  const calls = new LockTracker();
  for (let number = 0; number < 200 * 256; number += 1) use(calls, `template-${number % 200}:${number}`);
  const keys = ['template-7:7', ...Array.from({ length: 999 }, (_, number) => `elsewhere:${number}`)];
  const before = process.cpuUsage();
  const answer = respondTo({ about: 'keys', keys, siblings: false }, calls, 'default');
  // To look for each key by itself took sixteen seconds, in which the process did nothing else.
  expect(process.cpuUsage(before).user / 1_000).toBeLessThan(4_000);
  expect(answer.keys[0]).toMatchObject({ key: 'template-7:7', template: 'template-7:<…>', past: [{}] });
});

// Redis ends a connection with 32 MB of unread messages, and every process sends one.
it.each(['troubled', 'in use', 'used'] as const)('has a short answer to which keys are %s', (which) => {
  const calls = new LockTracker();
  for (let number = 0; number < 40 * 60; number += 1) use(calls, `service${number % 40}:${number}`);
  for (let number = 0; number < 20 * 260; number += 1) {
    use(calls, `job${number % 20}:${number}`, { whenBusy: 'skip' });
  }
  const answer = respondTo({ about: 'summary', which, limit: 40 }, calls, 'default');
  expect(JSON.stringify(answer).length).toBeLessThan(50_000);
});
