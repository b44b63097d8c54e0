/**
 * Resolves as soon as the condition holds. If a store's answer comes too late for the library, as on a busy machine, the condition is
 * asked again. Every other error is passed on.
 *
 * @param what - names the state in the error if it doesn't come within `limit` milliseconds
 */
export async function eventually(
  what: string,
  condition: () => boolean | Promise<boolean>,
  limit = 60_000,
): Promise<void> {
  const start = Date.now();
  for (;;) {
    let cause: unknown;
    try {
      if (await condition()) return;
    } catch (error) {
      if (!isLateAnswer(error)) throw error;
      cause = error;
    }
    const waited = Date.now() - start;
    if (waited > limit) throw new Error(`Waited ${limit} ms in vain: ${what}.`, { cause });
    // Many conditions ask a server. In a long wait, that would take the processor from other tests.
    await new Promise((resolve) => setTimeout(resolve, waited < 500 ? 5 : 20));
  }
}

function isLateAnswer(error: unknown): boolean {
  const { code, message = '' } = (error ?? {}) as { code?: unknown; message?: string };
  return code === 'LOCK_UNAVAILABLE' && /no answer (for|within) \d+ ms|did not answer in time/.test(message);
}
