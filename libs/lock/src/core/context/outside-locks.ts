/** `outsideLocks()` runs work as if no locked call or transaction were around it. It also leaves the contexts of `ambient-contexts.ts`. */
import { AsyncLocalStorage } from 'node:async_hooks';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { processGlobal } from '../../utils/process-global.js';
import { currentFrame, runAt, senders } from '../call-tree/frames.js';
import { outsideSimulatedLocks } from './unlocked-test-calls.js';
import { ambientContexts } from './ambient-contexts.js';

/**
 * Runs work with no lease and no transaction. Its queries use their own connections, and its locked calls wait like those of
 * any other request. Other async contexts stay, such as a trace or the user of `nestjs-cls`.
 *
 * Don't await work that needs a key or a row of the running call, because it would wait for that call. A foreign key to such a row can
 * also make the work wait or fail.
 *
 * @example
 * ```ts
 * outsideLocks(() => setTimeout(() => void this.retry(order), 1_000));
 * ```
 *
 * @returns what the work returns.
 * @publicApi
 */
export function outsideLocks<T>(work: () => T): T {
  checkWork('outsideLocks', work);
  return leftAt.run(performance.now(), () => leave(work));
}

/**
 * Stores when `outsideLocks()` was called. A locked call inside `outsideLocks()` doesn't join a transaction that began before that time,
 * even if it finds the transaction in an argument.
 *
 * This is a separate `AsyncLocalStorage`, because queries and calls are faster if the library's main one stays empty.
 */
const leftAt = processGlobal('left-at', () => new AsyncLocalStorage<number>());

/** When the innermost {@link outsideLocks} around the running code was called, by `performance.now()`. */
export function leftLocksAt(): number {
  return leftAt.getStore() ?? -Infinity;
}

function leave<T>(work: () => T): T {
  const from = currentFrame();
  let outside = (): T => outsideSimulatedLocks(work);
  for (const reference of ambientContexts) {
    const [context, inner] = [reference.deref(), outside];
    if (context === undefined) ambientContexts.delete(reference);
    else outside = () => context.leave(inner, from);
  }
  return runAt(undefined, senders.getStore() ? () => senders.run(undefined, outside) : outside);
}

export function checkWork(name: string, work: unknown): void {
  if (typeof work === 'function') return;
  throw new LockConfigurationError(
    `${name}() takes a function, but got a value of type ${typeof work}. Write ${name}(() => this.work()).`,
  );
}
