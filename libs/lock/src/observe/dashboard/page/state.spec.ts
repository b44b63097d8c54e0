import { keepRowOrder } from './state.js';

it('keeps rows in their places for five seconds, and puts new ones last', () => {
  const show = (rows: readonly string[], rowOrder: Parameters<typeof keepRowOrder>[2], now: number) =>
    keepRowOrder(rows, (row) => row, rowOrder, now);
  const first = show(['a', 'b', 'c'], undefined, 0);
  const second = show(['new', 'c', 'a'], first.rowOrder, 4_999);
  expect(second.rows).toEqual(['a', 'c', 'new']);
  expect(show(['new', 'c', 'a'], second.rowOrder, 5_000).rows).toEqual(['new', 'c', 'a']);
});

it('begins the five seconds when an order changes, not when it was last seen', () => {
  const first = keepRowOrder(['a', 'b'], String, undefined, 0);
  const changed = keepRowOrder(['b', 'a'], String, first.rowOrder, 60_000);
  expect(changed.rows).toEqual(['b', 'a']);
  expect(keepRowOrder(['a', 'b'], String, changed.rowOrder, 62_000).rows).toEqual(['b', 'a']);
});
