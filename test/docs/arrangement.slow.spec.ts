/** The shape of the manual, as `test/README.md` states it. */
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { linksOf, pagesIn } from './links';
import { ROOT, snippetsOf } from './page';
import { sectionsOf } from './readme-parts';
import { WAY_IN } from './way-in';

describe('the way in', () => {
  it('is the README and four pages, with fewer than 2,400 words', () => {
    const words = WAY_IN.flatMap((page) => readFileSync(join(ROOT, page), 'utf8').match(/\S+/g) ?? []);
    expect(WAY_IN).toHaveLength(5);
    expect(words.length).toBeLessThan(2_400);
  });

  it('links to no edge case', () => {
    const links = WAY_IN.flatMap((page) => linksOf(join(ROOT, page)));
    expect(links.filter((link) => link.includes('edge-cases'))).toEqual([]);
  });

  it('gives a transaction to each locked method that writes', () => {
    const methods = WAY_IN.flatMap(snippetsOf).flatMap(
      ({ code }) => code.match(/@(DistributedLock|ExclusiveJob)\([^]+?\n {2}\}/g) ?? [],
    );
    const writing = methods.filter((method) => /INSERT|UPDATE|\.(update|sell)\(/.test(method));
    expect(writing).toHaveLength(4);
    expect(writing.filter((method) => method.includes('transaction: false'))).toEqual([]);
    expect(
      snippetsOf('README.md')
        .map(({ code }) => code)
        .join(),
    ).toContain('defaults: { transaction: true }');
  });
});

describe.each([
  ['docs/orms', ['Set it up', 'The lock table', 'Lock a method', 'Differences']],
  ['docs/stores', ['Set it up', 'In production', 'In a fault', 'Limits']],
])('in %s,', (folder, headings) => {
  it.each(pagesIn(ROOT, folder))('%s has the common headings', (page) => {
    expect(sectionsOf(page).flatMap(({ level, heading }) => (level === 2 ? heading : []))).toEqual(headings);
  });
});
