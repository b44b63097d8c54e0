import type { EntityProperty, Platform } from '@mikro-orm/core';
import { isSameValue } from './column-value-comparison.js';

function isSame(ours: string, theirs: string, type = 'numeric(10,2)'): boolean {
  return isSameValue({ columnTypes: [type] } as EntityProperty, ours, theirs, {} as Platform);
}

describe('a decimal', () => {
  it.each([
    ['2.5', '2.50', true],
    ['10', '10.00', true],
    ['0', '0.00', true],
    ['10', '100', false],
    ['100', '1.00', false],
    ['1.10', '1.01', false],
  ])('%s is stored as %s: %s', (ours, theirs, expected) => expect(isSame(ours, theirs)).toBe(expected));

  it('keeps its last zeros in a column of text', () => expect(isSame('2.5', '2.50', 'text')).toBe(false));

  // Each would take hours if the time grew with the square of the length.
  it.each(['#2.5', '2.#5', '#2.5#'])('is compared to its end with many zeros in %s', (form) => {
    const long = form.replaceAll('#', '0'.repeat(2_000_000));
    expect([isSame(long, `${long}0`), isSame(long, `${long}1`)]).toEqual([true, false]);
  });
});
