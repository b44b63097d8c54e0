import { isTest, missingTestsOf } from './named-tests';
import { sectionsOf } from './readme-parts';

describe('the page of mistakes', () => {
  const sections = sectionsOf('docs/mistakes.md');

  it('names existing tests', () => {
    expect(missingTestsOf(sections)).toEqual([]);
  });

  it('links each mistake to a test', () => {
    const rows = sections.flatMap(({ tables }) => tables).flatMap((table) => table.slice(1));
    expect(rows.length).toBeGreaterThan(10);
    expect(rows.filter(([, answer]) => !answer?.links.some(isTest))).toEqual([]);
  });
});
