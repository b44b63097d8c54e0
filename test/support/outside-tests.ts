/** Variables for a process that must not look like a test. Under a test runner, `redisLock()` doesn't mind a young Redis. */
export const OUTSIDE_TESTS = { NODE_ENV: 'production', JEST_WORKER_ID: '' } as const;

/** Runs work with these variables in this process. */
export async function withVariables<T>(variables: NodeJS.ProcessEnv, work: () => T | Promise<T>): Promise<T> {
  const before = process.env;
  process.env = { ...before, ...variables };
  try {
    return await work();
  } finally {
    process.env = before;
  }
}
