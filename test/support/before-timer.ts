import { setTimeout as sleep } from 'node:timers/promises';

const STEP_MS = 20;

/**
 * Rejects if the work waits for a timer of `limit` milliseconds or more. It counts short timers instead of reading a clock, so
 * the time in which a busy machine doesn't run this process is not counted.
 */
export async function beforeTimer<T>(limit: number, work: T): Promise<Awaited<T>> {
  let isSettled = false;
  const settled = Promise.allSettled([work]).then(() => (isSettled = true));
  for (let counted = 0; !isSettled; counted += STEP_MS) {
    if (counted >= limit) throw new Error(`It still waits after timers of ${limit} ms.`);
    await Promise.race([settled, sleep(STEP_MS)]);
  }
  return await work;
}
