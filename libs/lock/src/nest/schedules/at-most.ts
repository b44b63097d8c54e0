import { clearTimeout, setTimeout } from 'node:timers';

/** Waits for work that never rejects, but no longer than `limit` milliseconds. On the real timers, which a test's fake ones don't stop. */
export function atMost(limit: number, work: Promise<unknown>): Promise<void> {
  return new Promise((resolve) => {
    const timer = setTimeout(resolve, limit);
    void work.then(() => {
      clearTimeout(timer);
      resolve();
    });
  });
}
