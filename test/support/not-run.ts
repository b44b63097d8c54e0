/** Ends a test that can show nothing here. The test environment reports it as not run, with this message. */
export class NotRun extends Error {
  override readonly name: string = 'NotRun';
}

/** Reports the running test as not run. In `beforeAll`, it reports all tests of the block. */
export function notRun(reason: string): never {
  throw new NotRun(reason);
}

/** Reports the running test as not run on other systems. */
export function needsLinux(because: string): void {
  if (process.platform !== 'linux') notRun(`Needs Linux: ${because}.`);
}

export function isCi(): boolean {
  return !['', '0', 'false'].includes(process.env.CI ?? '');
}
