import { execFile } from 'node:child_process';
import { join } from 'node:path';
import { promisify } from 'node:util';
import { compiledWorker } from '../support/compiled-worker';

it("logs a listener's lock errors, and leaves only its own error unhandled", async () => {
  const worker = compiledWorker(join(__dirname, 'uncaught-events.worker.ts'));
  const { stdout } = await promisify(execFile)(process.execPath, [worker]);

  expect(stdout.trim().split('\n')).toEqual([
    expect.stringMatching(/^Listener.completed dropped an event for "job:1".*LOCK_BUSY/),
    expect.stringMatching(/^Listener.completed dropped an event. LockKeyError/),
    'unhandled Error: of the method',
    expect.stringMatching(/^Listener.completed failed with an event. LockLostError/),
  ]);
});
