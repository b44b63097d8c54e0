/**
 * Tells the caller of a job's method what its locked call did. The method's result can't: a skipped call resolves like one that ran,
 * and a decorator above the lock may swallow an error. The async context tells that call from a manual one at the same time.
 */
import { AsyncLocalStorage } from 'node:async_hooks';
import { processGlobal } from '../../../utils/process-global.js';
import { currentLease, type Lease } from '../../call/lease.js';
import type { CallSpec } from '../../call/call-spec.js';

export interface CallWatcher extends Pick<CallSpec, 'asksAgain'> {
  /** The method: `Settlement.settle`. */
  readonly label: string;
  /** Called when the locked call is made. */
  called(result: Promise<unknown>): void;
  /** Called when the call has its locks, just before the method's body. */
  entered(lease: Lease | undefined): void;
}

const watching = processGlobal('call-watchers', () => ({
  context: new AsyncLocalStorage<CallWatcher | undefined>(),
  count: 0,
}));

/** Runs work that calls the watcher's method. */
export async function watchCalls(watcher: CallWatcher, work: () => unknown): Promise<void> {
  watching.count += 1;
  try {
    await watching.context.run(watcher, work);
  } finally {
    // A context in use slows down every promise of the process.
    if ((watching.count -= 1) === 0) watching.context.disable();
  }
}

/** Makes a locked call by `run`, and tells its watcher, if it has one. */
export function watched<T>(
  call: CallSpec,
  work: () => Promise<T>,
  run: (call: CallSpec, work: () => Promise<T>) => Promise<T>,
): Promise<T> {
  const { context } = watching;
  const watcher = context.getStore();
  if (watcher?.label !== call.label) return run(call, work);
  const result = run({ ...call, asksAgain: watcher.asksAgain }, () => {
    watcher.entered(currentLease());
    // The body may call the method again, also on another object.
    return context.run(undefined, work);
  });
  watcher.called(result);
  return result;
}
