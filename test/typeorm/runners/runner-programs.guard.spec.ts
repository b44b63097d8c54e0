import { Random } from '../../support/random';
import { describeRunners } from './runner-bench';
import { generate, run } from './runner-program';

const PROGRAMS = Number(process.env['RUNNER_PROGRAMS'] ?? 60);
const SEED = Number(process.env['SEED'] ?? 1);

describeRunners('Generated programs of query runners', (bench) => {
  it(
    'give the rows, flags, errors and published events of TypeORM alone',
    async () => {
      const random = new Random(SEED);
      let rows = 0;
      for (let count = 0; count < PROGRAMS; count += 1) {
        const step = generate(random);
        const program = JSON.stringify(step);
        const expected = await run(bench, step, false);
        expect({ program, ...(await run(bench, step, true)) }).toEqual({ program, ...expected });
        rows += expected.rows.length;
      }
      expect(rows).toBeGreaterThan(0);
    },
    5_000 * PROGRAMS,
  );
});
