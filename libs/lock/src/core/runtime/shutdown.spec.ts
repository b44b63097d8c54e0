import { setImmediate as turn, setTimeout as pause } from 'node:timers/promises';
import { Logger } from '@nestjs/common';
import { beforeTimer } from 'test/support/before-timer';
import { printed } from 'test/support/printed';
import { LockUnavailableError } from '../../contracts/lock-error.js';
import { LockEvents } from '../../contracts/lock-events.js';
import { LockStrategyProvider } from '../execution/lock-strategy.provider.js';
import { memoryLock } from '../../stores/memory/index.js';
import { afterCommit } from '../context/after-commit.js';
import { LockRuntime } from './lock-runtime.js';
import { TransactionCoordinator } from '../../transactions/transaction-coordinator.js';

describe('the shutdown', () => {
  let runtime: LockRuntime;
  let strategies: LockStrategyProvider;

  function build(shutdownTimeout?: number): void {
    const factories = { default: memoryLock() };
    strategies = new LockStrategyProvider({
      factories,
      resolve: () => undefined as never,
      shutdownTimeout,
    });
    runtime = new LockRuntime({
      coordinator: new TransactionCoordinator(),
      strategies,
      events: new LockEvents(),
    });
  }
  beforeEach(() => build());

  function run(key: string, duration = 0, waitTime = 60_000): Promise<string> {
    const call = { keys: [key], label: 'Test.run', options: { waitTime } };
    return runtime
      .run(call, () => pause(duration, 'done', { ref: false }))
      .catch((error: unknown) => (error as { readonly code: string }).code);
  }

  it('lets calls finish that get their lock within a second', async () => {
    const calls = [run('stock:1', 50), run('stock:1', 50), run('stock:1', 50)];
    await runtime.shutdown.advanceTo('draining');
    await runtime.shutdown.advanceTo('closing');
    expect(await Promise.all(calls)).toEqual(['done', 'done', 'done']);
  });

  it('rejects calls that wait longer, and lets the holder finish', async () => {
    const calls = [run('stock:1', 1_500), run('stock:1')];
    await runtime.shutdown.advanceTo('draining');
    expect(await Promise.all(calls)).toEqual(['done', 'LOCK_SHUTDOWN']);
  });

  it('logs the counts and keys of the waiters that it rejects', async () => {
    for (const key of ['stock:1', 'stock:2']) void run(key, 600_000);
    const waiters = [run('stock:1'), run('stock:1'), run('stock:2')];
    void runtime.shutdown.advanceTo('draining');
    await Promise.all(waiters);
    expect(printed()).toContain(
      'refuses 3 waiting calls of Test.run, for "stock:1", "stock:2". Their methods have not run. A caller gets LockShutdownError',
    );
  });

  it('gives later calls free locks, and lets them wait for a second', async () => {
    void run('stock:1', 1_800);
    const over = runtime.shutdown.advanceTo('draining');
    const later = [run('stock:2'), run('stock:1'), run('stock:1', 0, 0), run('stock:1', 0, 50)];
    expect(await Promise.all(later)).toEqual(['done', 'LOCK_SHUTDOWN', 'LOCK_BUSY', 'LOCK_BUSY']);
    await over;
  });

  it('lets the work of afterCommit() run for as long as shutdownTimeout', async () => {
    let isSent = false;
    const call = { keys: ['order:1'], label: 'Test.run', options: {} };
    await runtime.executor.run(call, () => afterCommit(() => pause(3_300).then(() => (isSent = true))));
    await runtime.shutdown.advanceTo('closing');
    expect(isSent).toBe(true);
  });

  it('gives the work of afterCommit() three seconds if shutdownTimeout is shorter', async () => {
    build(1_500);
    let isSent = false;
    const call = { keys: ['order:1'], label: 'Test.run', options: {} };
    await runtime.executor.run(call, () => afterCommit(() => pause(1_700).then(() => (isSent = true))));
    await runtime.shutdown.advanceTo('closing');
    expect(isSent).toBe(true);
  });

  it('waits for afterCommit() one shutdownTimeout in all, not one per phase', async () => {
    build(3_000);
    const call = { keys: ['order:1'], label: 'Test.run', options: {} };
    const order = () => runtime.executor.run(call, () => afterCommit(() => new Promise(() => undefined)));
    await order();
    await runtime.shutdown.advanceTo('events');
    await order();
    await expect(beforeTimer(2_500, runtime.shutdown.advanceTo('closing'))).resolves.toBeUndefined();
    expect(printed().match(/abandons unfinished work/g)).toHaveLength(2);
  });

  it('lets a later call finish before the application closes its databases', async () => {
    await runtime.shutdown.advanceTo('draining');
    const later = run('stock:1', 200);
    await runtime.shutdown.advanceTo('events');
    expect(await Promise.race([later, turn('running')])).toBe('done');
  });

  it('is not prolonged by later calls', async () => {
    let isOver = false;
    const busy = async (): Promise<void> => {
      while (!isOver) await run('stock:1', 20);
    };
    const workers = [busy(), busy(), busy()];
    await expect(beforeTimer(5_000, runtime.shutdown.advanceTo('draining'))).resolves.toBeUndefined();
    isOver = true;
    await Promise.all(workers);
  });

  it('waits for holders up to shutdownTimeout', async () => {
    build(300);
    const holding = run('stock:1', 10_000);
    const began = performance.now();
    await runtime.shutdown.advanceTo('draining');
    expect(performance.now() - began).toBeGreaterThanOrEqual(299);
    await runtime.shutdown.advanceTo('closing');
    expect(await run('stock:2')).toBe('LOCK_SHUTDOWN');
    void holding;
    expect(printed()).toContain('The shutdown ends the locks of Test.run');
  });

  it('names the methods that it cuts off, and only those', async () => {
    const warn = jest.spyOn(Logger.prototype, 'warn').mockImplementation(() => undefined);
    await run('stock:1');
    await runtime.shutdown.advanceTo('closing');
    expect(warn).not.toHaveBeenCalled();

    build(0);
    void run('stock:1', 600_000);
    void run('stock:2', 600_000);
    await turn();
    await runtime.shutdown.advanceTo('closing');
    expect(warn.mock.calls).toEqual([
      [expect.stringMatching(/locks of Test\.run, although .*shutdownTimeout/)],
    ]);
    warn.mockRestore();
  });

  it('spares later calls when it rejects the waiters', async () => {
    void run('stock:1', 1_800);
    const waiting = run('stock:1');
    const over = runtime.shutdown.advanceTo('draining');
    await pause(900);
    const later = [run('stock:2', 300), run('stock:2')];
    expect(await waiting).toBe('LOCK_SHUTDOWN');
    expect(await Promise.all(later)).toEqual(['done', 'done']);
    await over;
  });

  it('cuts off no call at the end, and refuses the next one of each worker', async () => {
    const outcomes: string[] = [];
    const work = async (): Promise<void> => {
      while (outcomes.at(-1) !== 'LOCK_SHUTDOWN') outcomes.push(await run('stock:1', 20));
    };
    const workers = [work(), work(), work()];
    await runtime.shutdown.advanceTo('draining');
    await runtime.shutdown.advanceTo('closing');
    await Promise.all(workers);
    const refused = outcomes.filter((outcome) => outcome !== 'done');
    expect(new Set(refused)).toEqual(new Set(['LOCK_SHUTDOWN']));
    expect(refused.length).toBeLessThanOrEqual(workers.length);
  });

  it('gives a spared call only the rest of its wait', async () => {
    await runtime.shutdown.advanceTo('draining');
    void run('stock:1', 60_000);
    const acquire = jest.spyOn(strategies.get('default'), 'acquire');
    const waiting = run('stock:1');
    await pause(100);
    strategies.rejectWaiters();
    expect(await waiting).toBe('LOCK_SHUTDOWN');
    expect((acquire.mock.lastCall?.[0] as { waitTime: number } | undefined)?.waitTime).toBeLessThan(950);
  });

  it('lets the process end though calls keep coming after the close', async () => {
    await runtime.shutdown.advanceTo('draining');
    await runtime.shutdown.advanceTo('closing');
    const first = run('stock:1');
    await pause(100);
    const second = run('stock:1');
    await first;
    // No timer is left that would keep the process alive until a third call comes.
    expect(await Promise.race([second, turn('pending')])).toBe('LOCK_SHUTDOWN');
  });

  it('ends though every step hangs', async () => {
    build(0);
    const hang = jest.fn(() => new Promise<void>(() => undefined));
    runtime.shutdown.application = { jobs: { endClaims: hang, flush: hang, close: hang } };
    strategies.get('default').close = hang;
    await Promise.all([runtime.shutdown.advanceTo('closing'), runtime.shutdown.advanceTo('closing')]);
    expect(hang).toHaveBeenCalledTimes(4);
  });

  it('does not wait for a holder that lost its lock', async () => {
    void run('stock:1', 60_000);
    await strategies.get('default').forceRelease?.('stock:1');
    await expect(beforeTimer(5_000, runtime.shutdown.advanceTo('draining'))).resolves.toBeUndefined();
  });

  it('lets no call run without its lock because the store closes', async () => {
    await runtime.shutdown.advanceTo('draining');
    const away = new LockUnavailableError('the data source was destroyed', {});
    jest.spyOn(strategies.get('default'), 'acquire').mockRejectedValue(away);
    const options = { whenUnavailable: 'run' } as const;
    const call = { keys: ['stock:1'], label: 'Test.run', options };
    await expect(runtime.executor.run(call, () => 'done')).rejects.toMatchObject({ code: 'LOCK_SHUTDOWN' });
  });
});
