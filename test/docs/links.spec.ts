import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { deadLinksOf, manualIn } from './links';
import { ROOT } from './page';

const FOR_CONTRIBUTORS = [
  'ARCHITECTURE.md',
  'CONTRIBUTING.md',
  'libs/lock/src/README.md',
  'libs/lock/RELEASING.md',
  'test/README.md',
];
const DOCUMENTS = [
  ...manualIn(ROOT),
  ...FOR_CONTRIBUTORS,
  'SECURITY.md',
  'libs/lock/CHANGELOG.md',
  'libs/lock/UPGRADING.md',
  'bench/figures.md',
  'bench/targets.md',
];
const GUIDES = DOCUMENTS.filter(
  (document) => /^(docs|libs)\//.test(document) && !FOR_CONTRIBUTORS.includes(document),
);

describe('a link', () => {
  it.each(DOCUMENTS)('of %s leads to an existing file and heading', (document) => {
    expect(deadLinksOf(join(ROOT, document))).toEqual([]);
  });

  it('leads to each guide from the sidebar of the site', () => {
    const sidebar = readFileSync(join(ROOT, 'docs/.vitepress/config.mts'), 'utf8');
    const missing = GUIDES.filter((guide) => !sidebar.includes(`'${guide.slice(0, -3)}'`));
    expect(missing).toEqual([]);
  });
});
