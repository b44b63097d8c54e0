/**
 * Simulates locks for unit tests that run locked methods under `withoutLocks`. These calls are kept out of the call tree, so that only
 * `assertLocked()` and `afterCommit()` treat them as locked calls.
 */
import { AsyncLocalStorage, AsyncResource } from 'node:async_hooks';
import type { LockOptions } from '../../contracts/options/lock-options.js';
import { countMisses, keepsWrites } from '../../contracts/options/no-rollback-for.js';
import { processGlobal } from '../../utils/process-global.js';

/** The locks that a method would hold if the test had not switched locking off. */
export interface SimulatedLocks {
  keys(): readonly string[];
  isOver(): boolean;
  /** Absent for a method with `@Leader`, because `afterCommit()` doesn't wait for the end of a leadership. */
  readonly call?: UnlockedCall;
}

interface UnlockedCall {
  readonly isTransactional: boolean;
  state: 'running' | 'succeeded' | 'failed';
  readonly atEnd: (() => void)[];
}

const storage = processGlobal('pretended-locks', () => new AsyncLocalStorage<readonly SimulatedLocks[]>());

/** The simulated locks around the running code, the innermost first. */
export function simulatedLocks(): readonly SimulatedLocks[] {
  return storage.getStore() ?? [];
}

export function runWithSimulatedLocks<T>(locks: SimulatedLocks, work: () => T): T {
  return storage.run([locks, ...simulatedLocks().filter((outer) => !outer.isOver())], work);
}

export function outsideSimulatedLocks<T>(work: () => T): T {
  return simulatedLocks().length === 0 ? work() : storage.run([], work);
}

/**
 * Runs a locked method with simulated locks. Its `afterCommit()` callbacks begin before the returned promise settles, so that a test needs
 * no further wait.
 */
export async function runUnlockedCall<T>(
  keys: () => readonly string[],
  options: LockOptions,
  method: () => Promise<T> | T,
): Promise<T> {
  const call: UnlockedCall = { isTransactional: Boolean(options.transaction), state: 'running', atEnd: [] };
  const missesBefore = countMisses();
  try {
    const result = await runWithSimulatedLocks(
      { keys, isOver: () => call.state !== 'running', call },
      method,
    );
    call.state = 'succeeded';
    return result;
  } catch (error) {
    call.state = keepsWrites(error, options, missesBefore) ? 'succeeded' : 'failed';
    throw error;
  } finally {
    for (const work of call.atEnd.splice(0)) work();
  }
}

/**
 * Runs an `afterCommit()` callback once the locked methods around the running code have succeeded. As with
 * real locks, the callback of a transactional call runs even if a call around that one fails later.
 */
export function afterUnlockedCalls(work: () => void): void {
  const calls = simulatedLocks().flatMap(({ call }) => call ?? []);
  const running = calls.find(({ state }) => state === 'running');
  if (running !== undefined)
    return void running.atEnd.push(AsyncResource.bind(() => afterUnlockedCalls(work)));
  const committing = calls.findLastIndex(({ isTransactional }) => isTransactional);
  const deciding = committing < 0 ? calls : calls.slice(0, committing + 1);
  if (deciding.every(({ state }) => state === 'succeeded')) work();
}
