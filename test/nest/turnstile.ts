import type { INestApplicationContext } from '@nestjs/common';
import { currentLease, LockService } from 'nestjs-distributed-lock';
import { eventually } from '../support/eventually';

/** Long enough for a busy machine, short enough for a test that fails. */
const MAX_WAIT_MS = 8_000;

/** Counts the calls inside a locked method. */
export class Turnstile {
  /** Calls so far. */
  visits = 0;
  /** Calls without a lock, or at the same time as another call. */
  readonly intruders: string[] = [];
  private inside = 0;

  /** The work of every locked method in these tests. @returns the key that it holds. */
  async pass(): Promise<string> {
    const key = currentLease()?.key ?? 'no lock';
    this.inside += 1;
    this.visits += 1;
    if (key === 'no lock' || this.inside > 1) this.intruders.push(`${key}, ${this.inside} inside`);
    // Gives an unlocked call enough time to come in.
    await new Promise((resolve) => setTimeout(resolve, 5));
    this.inside -= 1;
    return key;
  }
}

/**
 * Holds the lock while several calls come, and expects all of them to wait. Then releases it, and expects them to run one at
 * a time. Fails for a handler without a lock.
 *
 * @returns what the calls resolved to.
 */
export async function expectTurns<T>(
  app: INestApplicationContext,
  {
    key,
    turnstile,
    calls = 3,
  }: { readonly key: string; readonly turnstile: Turnstile; readonly calls?: number },
  call: (number: number) => Promise<T>,
): Promise<readonly T[]> {
  const locks = app.get(LockService);
  const before = turnstile.visits;
  const lease = await locks.acquire(key);
  const answers = Promise.all(Array.from({ length: calls }, (_, number) => call(number)));
  answers.catch(() => undefined);
  try {
    await eventually(
      `${calls} calls wait for "${key}"`,
      async () => (await locks.inspect(key)).waiters.length === calls,
      MAX_WAIT_MS,
    );
    expect(turnstile.visits).toBe(before);
  } finally {
    await lease.release();
  }
  const answered = await answers;
  // A message or an event may be answered before its handler has run.
  await eventually(`${calls} calls were let in`, () => turnstile.visits === before + calls, MAX_WAIT_MS);
  expect(turnstile.intruders).toEqual([]);
  await eventually('the lock is free again', async () => !(await locks.inspect(key)).held, MAX_WAIT_MS);
  return answered;
}
