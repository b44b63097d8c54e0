/**
 * Assertions and waiting helpers for the tests that every lock strategy must pass. They use no test runner, because they also run in child
 * processes.
 */

/**
 * A factor for the number of rounds in the tests that repeat an operation. `LOCK_CONTRACT_SCALE=50` gives 10,000 races instead of 200. The
 * timeouts of those tests grow by the same factor.
 */
export const SCALE = Math.max(1, Number(process.env.LOCK_CONTRACT_SCALE ?? 1));

/** The error of a failed assertion: the strategy under test broke a guarantee that every strategy must keep. */
export class ContractViolation extends Error {
  constructor(
    promise: string,
    readonly details?: unknown,
  ) {
    super(details === undefined ? promise : `${promise}\n${JSON.stringify(details, undefined, 2)}`);
    this.name = 'ContractViolation';
  }
}

/**
 * Asserts that a guarantee of the strategy, which `text` describes, holds. This has nothing to do with a JavaScript `Promise`.
 *
 * @throws {ContractViolation} `holds` is false.
 */
export function promise(text: string, holds: boolean, details?: unknown): asserts holds {
  if (!holds) throw new ContractViolation(text, details);
}

/**
 * Asserts that two values are equal as JSON. `text` describes the guarantee that is checked.
 *
 * @throws {ContractViolation} the values differ.
 */
export function promiseEqual(text: string, actual: unknown, expected: unknown): void {
  promise(text, JSON.stringify(actual) === JSON.stringify(expected), { expected, actual });
}

/** Milliseconds between two checks of the condition in {@link eventually}. */
const POLL = 5;

/** Polls until the condition holds, and throws if that takes longer than `limit` milliseconds. */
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

/** Resolves to the result of `pending`, or throws a `ContractViolation` if that takes longer than `limit` milliseconds. */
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

/** Sleeps for this many milliseconds, to simulate work or between two polls. To wait for a state, use {@link eventually}. */
export function pause(duration: number): Promise<void> {
  return new Promise((resolve) => setTimeout(resolve, duration));
}

/**
 * How often {@link inTime} measures before it fails. A busy machine makes a call late now and then, but a slow strategy is late every time.
 */
const TRIES = 3;

/**
 * The interval, in milliseconds, of the timer with which {@link inTime} measures a duration. Counting the timer's callbacks leaves out the
 * time in which a busy machine doesn't run this process.
 */
const STEP = 10;

/**
 * Asserts that the work takes between `earliest` and `latest` milliseconds. A run that is too slow is repeated a few times, but a run that
 * is too fast fails at once.
 */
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
    // The check allows two milliseconds less, because Node's timers may fire slightly early.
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
