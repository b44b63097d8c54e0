import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { OPTIONAL_PACKAGES } from '../../libs/lock/src/contracts/options/optional-packages';
import { ROOT } from './page';

it('lists the same versions of optional packages as the errors do', () => {
  const page = readFileSync(join(ROOT, 'docs/reference/packages.md'), 'utf8');
  const rows = [...page.matchAll(/^\| `(\S+)` +\| (.+?) +\|/gm)].map(([, name, works]) => [name, works]);
  expect(rows).toEqual(Object.entries(OPTIONAL_PACKAGES).map(([name, { works }]) => [name, works]));
});
