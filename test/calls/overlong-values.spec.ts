import { execFile } from 'node:child_process';
import { join } from 'node:path';
import { promisify } from 'node:util';
import * as fc from 'fast-check';
import { escapeSegment } from 'nestjs-distributed-lock';
import { compiledWorker } from '../support/compiled-worker';

it('refuses a value of 20 MB in a process with little memory', async () => {
  const worker = compiledWorker(join(__dirname, 'overlong-values.worker.ts'));
  const { stdout } = await promisify(execFile)(process.execPath, ['--max-old-space-size=128', worker]);
  expect(stdout).toBe('LockKeyError\n'.repeat(5));
});

it('escapes a long value as it escapes its parts', async () => {
  const parts = fc.string({ unit: fc.constantFrom(...':%a\né😀'), minLength: 1 });
  const property = fc.property(parts, fc.integer({ min: 1, max: 3_000 }), (part, times) => {
    expect(escapeSegment(part.repeat(times))).toBe(escapeSegment(part).repeat(times));
  });
  await fc.assert(property, { seed: 1 });
});
