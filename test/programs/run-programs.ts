/** `npm run test:programs -- --each 1500 --seed 7 --only typeormLock --shrink`: generated programs per setup and database. */
import { spawnSync } from 'node:child_process';
import { randomInt } from 'node:crypto';
import { parseArgs } from 'node:util';

const { values } = parseArgs({
  options: {
    each: { type: 'string', default: '1500' },
    seed: { type: 'string', default: String(randomInt(1_000_000)) },
    only: { type: 'string', default: 'generated' },
    shrink: { type: 'boolean', default: false },
  },
});
const { each, seed, only, shrink } = values;
if (!/^[1-9]\d*$/.test(each) || !/^\d+$/.test(seed)) throw new Error('--each and --seed take whole numbers.');

console.log(`${each} programs per setup and database, seed ${seed}`);
const { status } = spawnSync(
  process.execPath,
  [require.resolve('jest/bin/jest'), 'test/programs/programs', '--verbose', '-t', only],
  {
    stdio: 'inherit',
    env: { ...process.env, PROGRAMS_PER_SETUP: each, PROGRAMS_SEED: seed, PROGRAMS_SHRINK: String(shrink) },
  },
);
process.exitCode = status ?? 1;
