import { clearTimeout, setTimeout } from 'node:timers';

/** The longest delay that a Node timer takes, about 24 days. */
export const MAX_TIMER_MS = 2 ** 31 - 1;

/**
 * Waits for work, but resolves after `limit` milliseconds at the latest. It uses the real timers, so that a test with fake timers doesn't
 * hang.
 */
export function withTimeout(limit: number, work: Promise<unknown>): Promise<void> {
  return new Promise((resolve, reject) => {
    const timer = setTimeout(resolve, Math.min(limit, MAX_TIMER_MS));
    work.finally(() => clearTimeout(timer)).then(() => resolve(), reject);
  });
}
