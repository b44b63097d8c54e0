/** Whether a test runner has started this process. Jest and Vitest set `NODE_ENV` only if nothing else has, and `node --test` never. */
export function isTest(): boolean {
  const { NODE_ENV, JEST_WORKER_ID, VITEST, NODE_TEST_CONTEXT } = process.env;
  return NODE_ENV === 'test' || Boolean(JEST_WORKER_ID || VITEST || NODE_TEST_CONTEXT);
}
