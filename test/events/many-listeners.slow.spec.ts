import { execFile } from 'node:child_process';
import { join } from 'node:path';
import { promisify } from 'node:util';
import { compiledWorker } from '../support/compiled-worker';
import { anyPostgres, LockBench } from '../support/typeorm/lock-bench';

let bench: LockBench;
beforeAll(async () => (bench = await LockBench.open(anyPostgres)));
afterAll(() => bench.close());

/** Returns how the import has ended, and then how an import of 100 rows has. */
async function importRows(rows: number, numbersPerRow = 0): Promise<unknown> {
  const worker = compiledWorker(join(__dirname, 'many-listeners.worker.ts'));
  const args = ['--max-old-space-size=256', worker, bench.server.url, `${rows}`, `${numbersPerRow}`];
  const { stdout } = await promisify(execFile)(process.execPath, args);
  return JSON.parse(stdout);
}

describe('an import whose listener has its key, in a heap of 256 MB', () => {
  it.each([
    [50_000, 0],
    [5_000, 10_000],
  ])(
    'fails and stores nothing with %d events of %d numbers, and the next import works',
    async (rows, size) => {
      expect(await importRows(rows, size)).toEqual([
        {
          end: expect.stringMatching(/Imports\.run fails: .* memory.* in parts/) as unknown,
          heard: 0,
          stored: 0,
        },
        { end: 'done', heard: 100, stored: 1 },
      ]);
    },
  );

  it('succeeds with 5,000 events', async () => {
    expect(await importRows(5_000)).toEqual([
      { end: 'done', heard: 5_000, stored: 1 },
      { end: 'done', heard: 5_100, stored: 2 },
    ]);
  });
});
