/**
 * Resolves as soon as the condition holds.
 *
 * @param what - names the state in the error if it doesn't come within `limit` milliseconds
 */
export async function eventually(
  what: string,
  condition: () => boolean | Promise<boolean>,
  limit = 60_000,
): Promise<void> {
  const start = Date.now();
  while (!(await condition())) {
    const waited = Date.now() - start;
    if (waited > limit) throw new Error(`Waited ${limit} ms in vain: ${what}.`);
    // Many conditions ask a server. In a long wait, that would take the processor from other tests.
    await new Promise((resolve) => setTimeout(resolve, waited < 500 ? 5 : 20));
  }
}
