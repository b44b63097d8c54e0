/**
 * Runs one program, and prints the functions of `deprecated/` that it has called, as JSON. V8 counts the calls.
 *
 *     deprecated-code.worker.ts PROGRAM POSTGRES_URL REDIS_URL…
 */
import { Session } from 'node:inspector/promises';
import type { Scenes } from './scene';

/** The getters that the compiler puts around exported constants. They are no code of the library. */
const EXPORT_GETTER = /^(get|[A-Z_]+)$/;

async function main([program, postgres, ...redis]: readonly string[]): Promise<void> {
  const session = new Session();
  session.connect();
  await session.post('Profiler.enable');
  // Before the library is loaded, because V8 may miss calls of functions that it has compiled earlier.
  await session.post('Profiler.startPreciseCoverage', { callCount: true });
  // eslint-disable-next-line @typescript-eslint/no-require-imports
  const { PROGRAMS } = require('./deprecated-code.programs') as { PROGRAMS: Scenes };
  // Resets the counts, because loading a module is no use of it.
  await session.post('Profiler.takePreciseCoverage');
  await PROGRAMS[program]({ postgres, redis });
  const { result } = await session.post('Profiler.takePreciseCoverage');
  const called = result
    .filter(({ url }) => url.includes('/libs/lock/src/deprecated/'))
    .flatMap(({ functions }) => functions)
    .filter(({ functionName, ranges }) => ranges[0].count > 0 && !EXPORT_GETTER.test(functionName));
  process.stdout.write(JSON.stringify(called.map(({ functionName }) => functionName)));
}

void main(process.argv.slice(2));
