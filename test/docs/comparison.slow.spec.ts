import { isTest, missingTestsOf } from './named-tests';
import { sectionsOf, type Cell, type Link } from './readme-parts';

/** A file of another library at one commit: a branch would show another file tomorrow. */
const THEIR_SOURCE = /^https:\/\/github\.com\/[\w.-]+\/[\w.-]+\/blob\/[0-9a-f]{40}\/.+/;

describe('the comparison with other locks', () => {
  const sections = sectionsOf('bench/features.md');
  const tablesOf = (title: string) =>
    sections
      .filter(({ heading }) => heading === title)
      .flatMap(({ tables }) => tables.map((rows) => rows.slice(1)));
  const [first = [], second = []] = tablesOf('Features of other locks');

  it('names our tests by their titles', () => {
    expect(missingTestsOf(sections)).toEqual([]);
  });

  it('links each of our cells to a test, and theirs to their source', () => {
    const ours = first.flatMap((cells) => cells.slice(1, 2));
    const theirs = [
      ...first.flatMap((cells) => cells.slice(2)),
      ...second.flatMap((cells) => cells.slice(1)),
    ];
    expect(ours.length).toBeGreaterThan(9);
    expect(theirs).toHaveLength(ours.length * 7);
    expect(ours.filter((cell) => !isShownBy(cell, isTest))).toEqual([]);
    expect(theirs.filter((cell) => !isShownBy(cell, ({ target }) => THEIR_SOURCE.test(target)))).toEqual([]);
  });
});

function isShownBy({ links }: Cell, isSource: (link: Link) => boolean): boolean {
  return links.length > 0 && links.every(isSource);
}
