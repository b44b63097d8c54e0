/** The shape of the manual, as `test/README.md` states it. */
import { join } from 'node:path';
import { linksOf, pagesIn } from './links';
import { ROOT } from './page';
import { sectionsOf } from './readme-parts';
import { FIRST_PAGES } from './first-pages';

describe('the first pages', () => {
  it('link to no edge case', () => {
    expect(FIRST_PAGES).toHaveLength(5);
    const links = FIRST_PAGES.flatMap((page) => linksOf(join(ROOT, page)));
    expect(links.filter((link) => link.includes('edge-cases'))).toEqual([]);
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
