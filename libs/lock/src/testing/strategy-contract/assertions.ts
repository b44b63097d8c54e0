/** Assertions and waits of the contract suite. They need no test runner, because they also run in workers. */

/**
 * How many times as much the repeating cases do: `LOCK_CONTRACT_SCALE=50` gives 10,000 races instead of 200. They get
 * that much more time, too.
 */
export const SCALE = Math.max(1, Number(process.env.LOCK_CONTRACT_SCALE ?? 1));

/** A strategy broke a promise of the contract. */
export class ContractViolation extends Error {
  constructor(
    promise: string,
    readonly details?: unknown,
  ) {
    super(details === undefined ? promise : `${promise}\n${JSON.stringify(details, undefined, 2)}`);
    this.name = 'ContractViolation';
  }
}

/** @throws {ContractViolation} the promise does not hold. */
export function promise(text: string, holds: boolean, details?: unknown): asserts holds {
  if (!holds) throw new ContractViolation(text, details);
}

/** @throws {ContractViolation} the two differ. */
export function promiseEqual(text: string, actual: unknown, expected: unknown): void {
  promise(text, JSON.stringify(actual) === JSON.stringify(expected), { expected, actual });
}

/** Milliseconds between two checks. */
const POLL = 5;

/** Resolves when the condition holds. */
export async function eventually(
  what: string,
  limit: number,
  condition: () => boolean | Promise<boolean>,
): Promise<void> {
  const end = performance.now() + limit;
  while (!(await condition())) {
    if (performance.now() > end) throw new ContractViolation(`Waited ${limit} ms in vain: ${what}.`);
    await pause(POLL);
  }
}

/** The promise's result, if it comes in time. */
export async function within<T>(what: string, limit: number, pending: Promise<T>): Promise<T> {
  let timer: NodeJS.Timeout | undefined;
  const late = new Promise<never>((_, reject) => {
    timer = setTimeout(() => reject(new ContractViolation(`Waited ${limit} ms in vain: ${what}.`)), limit);
  });
  try {
    return await Promise.race([pending, late]);
  } finally {
    clearTimeout(timer);
  }
}

/** Pauses: for work that takes time, and between two checks. To wait for a state, use {@link eventually}. */
export function pause(duration: number): Promise<void> {
  return new Promise((resolve) => setTimeout(resolve, duration));
}

/** A busy machine is late now and then; a slow strategy is late each time. */
const TRIES = 3;

/** Milliseconds. {@link inTime} counts such steps, so it leaves out the time in which a busy machine doesn't run this process. */
const STEP = 10;

/** Runs the work until it takes at most `latest` milliseconds. It may never take less than `earliest`. */
export async function inTime(
  { earliest, latest }: { readonly earliest: number; readonly latest: number },
  work: () => Promise<void>,
): Promise<void> {
  const taken: number[] = [];
  for (let attempt = 0; attempt < TRIES; attempt += 1) {
    const startedAt = performance.now();
    let counted = 0;
    const steps = setInterval(() => (counted += STEP), STEP);
    await work().finally(() => clearInterval(steps));
    const duration = performance.now() - startedAt;
    taken.push(Math.round(duration));
    // Node's timers may fire a millisecond early.
    promise(`it takes at least ${earliest} ms`, duration >= earliest - 2, { taken });
    if (counted <= latest) return;
  }
  promise(`it takes at most ${latest} ms`, false, { taken });
}

/** A promise that is resolved from outside: `passed` resolves when `open` is called. */
export function gate<T = void>(): { readonly passed: Promise<T>; readonly open: (value: T) => void } {
  const { promise, resolve } = Promise.withResolvers<T>();
  return { passed: promise, open: resolve };
}

/** How a call ends: 'granted', or the code of its error. `tryAcquire` resolves to null when the lock is busy. */
export function outcomeOf(call: Promise<unknown>): Promise<string> {
  return call.then(
    (result) => (result === null ? 'LOCK_BUSY' : 'granted'),
    (error: { code?: string; message?: string }) => error.code ?? String(error.message),
  );
}
