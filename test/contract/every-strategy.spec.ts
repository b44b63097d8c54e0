import { readdirSync } from 'node:fs';
import { join } from 'node:path';

const ROOT = join(__dirname, '../..');

/** What several stores share is no strategy. */
const STORES = readdirSync(join(ROOT, 'libs/lock/src/stores')).filter(
  (name) => !['leases', 'redis-server'].includes(name) && !name.endsWith('.ts'),
);

it.each([...STORES, 'typeorm'])(
  'the strategy "%s" is tested by the contract suite and by rounds of faults',
  (strategy) => {
    const specs = [...readdirSync(__dirname), ...readdirSync(join(ROOT, 'test/fault/rounds'))];
    const isTestedBy = (suite: string): boolean =>
      specs.some(
        (file) => file.startsWith(strategy) && file.includes(`.${suite}.`) && !file.endsWith('.slow.spec.ts'),
      );
    expect(['contract', 'fault'].filter((suite) => !isTestedBy(suite))).toEqual([]);
  },
);
