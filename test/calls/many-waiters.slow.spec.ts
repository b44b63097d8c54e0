import { execFile } from 'node:child_process';
import { join } from 'node:path';
import { promisify } from 'node:util';
import { compiledWorker } from '../support/compiled-worker';

it.each([
  [512, 50_000],
  [256, 15_000],
  [128, 3_000],
])('refuses calls before they fill %d MB, and serves %d and other keys', async (heap, served) => {
  const worker = compiledWorker(join(__dirname, 'many-waiters.worker.ts'));
  const { stdout } = await promisify(execFile)(process.execPath, [`--max-old-space-size=${heap}`, worker]);
  const { ends, ...others } = JSON.parse(stdout.trim().split('\n').at(-1) ?? '') as {
    ends: Record<string, number>;
  };

  expect(others).toEqual({ cold: 'served', nested: 'served', later: 'served' });
  expect(Object.keys(ends)).toEqual([expect.stringContaining('N calls are waiting'), 'served']);
  expect(ends['served']).toBeGreaterThanOrEqual(served);
});
