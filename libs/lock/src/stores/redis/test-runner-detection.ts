/**
 * Whether a test runner has started this process. `NODE_ENV` alone isn't enough: Jest and Vitest set it only if it is unset, and `node
 * --test` never sets it.
 */
export function isTest(): boolean {
  const { NODE_ENV, JEST_WORKER_ID, VITEST, NODE_TEST_CONTEXT } = process.env;
  return NODE_ENV === 'test' || Boolean(JEST_WORKER_ID || VITEST || NODE_TEST_CONTEXT);
}
