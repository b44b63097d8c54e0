import { createHook } from 'node:async_hooks';

export interface Created {
  /** Also those that Node makes for `async` and `await`. */
  readonly promises: number;
  /** Timeouts, intervals and immediates. */
  readonly timers: number;
}

/** Counts what this process creates while the work runs. Unlike times, these counts repeat on a busy machine. */
export async function createdBy(work: () => Promise<unknown>): Promise<Created> {
  const created = { promises: 0, timers: 0 };
  const hook = createHook({
    init(_id, type) {
      if (type === 'PROMISE') created.promises += 1;
      if (type === 'Timeout' || type === 'Immediate') created.timers += 1;
    },
  }).enable();
  try {
    await work();
  } finally {
    hook.disable();
  }
  return created;
}
