/** V8 stops optimizing new patterns once a process has compiled much code, as a large application has. The flag does that at once. */
import { execFile } from 'node:child_process';
import { join } from 'node:path';
import { promisify } from 'node:util';
import { compiledWorker } from '../support/compiled-worker';
import { REPEATED_PARTS } from '../support/repeated-sql';

// Each would take minutes or hours if the time grew with the square of the length.
it.each(REPEATED_PARTS)(
  'a statement that repeats %j is read to its end, also in a large process',
  async (part) => {
    const worker = compiledWorker(join(__dirname, 'long-statements.worker.ts'));
    const { stdout } = await promisify(execFile)(
      process.execPath,
      ['--no-regexp-optimization', worker, part],
      {
        timeout: 110_000,
      },
    );
    expect(JSON.parse(stdout)).toEqual([true, false]);
  },
);
