import { readdirSync, readFileSync } from 'node:fs';
import { basename, join, relative } from 'node:path';
import { deadLinksOf, linksOf, manualIn, pagesIn, targetOf } from './links';
import { ROOT } from './page';

const FOR_CONTRIBUTORS = [
  'ARCHITECTURE.md',
  'CONTRIBUTING.md',
  'libs/lock/src/README.md',
  'libs/lock/RELEASING.md',
  'test/README.md',
  'test/fault/EVIDENCE.md',
];
const DOCUMENTS = [
  ...manualIn(ROOT),
  ...FOR_CONTRIBUTORS,
  'SECURITY.md',
  'libs/lock/CHANGELOG.md',
  'demo/README.md',
  'bench/features.md',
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

  it('leads to each example from one page, whose tests run it', () => {
    const links = manualIn(ROOT).flatMap((page) => linksOf(join(ROOT, page)));
    const examples = links.filter((link) => link.includes('examples/')).map((link) => basename(link));
    expect(examples.sort()).toEqual(readdirSync(join(ROOT, 'docs/examples')).sort());
  });

  it('leads to each page from the index', () => {
    const index = join(ROOT, 'docs/README.md');
    const listed = linksOf(index).map((link) => relative(ROOT, targetOf(index, link).file));
    expect(pagesIn(ROOT, 'docs').filter((page) => !listed.includes(page))).toEqual(['docs/README.md']);
  });

  it('leads to each guide from the sidebar of the site', () => {
    const sidebar = readFileSync(join(ROOT, 'docs/.vitepress/config.mts'), 'utf8');
    const missing = GUIDES.filter((guide) => !sidebar.includes(`'${guide.slice(0, -3)}'`));
    expect(missing).toEqual([]);
  });
});
