import * as fc from 'fast-check';
import { endOnFailure } from '../generated-programs';
import type { Application } from './setups';

/**
 * Runs each generated program in all applications. Once one has failed, the program is shrunk with that one alone.
 *
 * @param run - resolves to the broken promises
 */
export function compare<Program>(
  programs: fc.Arbitrary<Program>,
  applications: readonly Application[],
  run: (application: Application, program: Program) => Promise<readonly string[]>,
  {
    numRuns,
    seed,
    rare,
  }: { readonly numRuns: number; readonly seed: number; readonly rare: readonly Program[] },
): Promise<void> {
  let asked = applications;
  const hasOneAnswer = fc.property(programs, async (program) => {
    const failures: { application: Application; text: string }[] = [];
    for (const application of asked) {
      const faults = await run(application, program);
      if (faults.length > 0)
        failures.push({ application, text: `${application.setup.name}: ${faults.join('; ')}` });
    }
    if (failures.length === 0) return;
    asked = [failures[0].application];
    throw new Error(failures.map(({ text }) => text).join('\n'));
  });
  return fc.assert(hasOneAnswer, {
    numRuns: numRuns + rare.length,
    seed,
    examples: rare.map((program): [Program] => [program]),
    timeout: 300_000,
    includeErrorInReport: true,
    endOnFailure,
  });
}
