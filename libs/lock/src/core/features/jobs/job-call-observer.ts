/**
 * Tells the scheduler that calls a job's method whether the locked call actually ran. The method's result can't tell: a skipped call
 * resolves like one that ran, and a decorator above the lock may swallow an error. The watcher travels in the async context, so a manual
 * call of the same method at the same time is not mistaken for the scheduled one.
 */
import { AsyncLocalStorage } from 'node:async_hooks';
import { processGlobal } from '../../../utils/process-global.js';
import { currentLease, type Lease } from '../../call/lease.js';
import type { CallSpec } from '../../call/call-spec.js';

export interface CallWatcher extends Pick<CallSpec, 'retriesAfter'> {
  /** The name of the watched method: `Settlement.settle`. */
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

/** Runs `work`, and notifies the watcher when `work` calls the watched method. */
export async function watchCalls(watcher: CallWatcher, work: () => unknown): Promise<void> {
  watching.count += 1;
  try {
    await watching.context.run(watcher, work);
  } finally {
    // The storage is disabled between jobs, because an enabled `AsyncLocalStorage` slows down every promise of the process.
    if ((watching.count -= 1) === 0) watching.context.disable();
  }
}

/**
 * Makes a locked call through `run`. If the scheduler of a job is watching this method, tells it that the call was made, and when the
 * method's body begins.
 */
export function runWatched<T>(
  call: CallSpec,
  work: () => Promise<T>,
  run: (call: CallSpec, work: () => Promise<T>) => Promise<T>,
): Promise<T> {
  const { context } = watching;
  const watcher = context.getStore();
  if (watcher?.label !== call.label) return run(call, work);
  const result = run({ ...call, retriesAfter: watcher.retriesAfter }, () => {
    watcher.entered(currentLease());
    // Hides the watcher from the method's body. The body may call the same method again, even on another object, and that call must not be
    // mistaken for the scheduled one.
    return context.run(undefined, work);
  });
  watcher.called(result);
  return result;
}
