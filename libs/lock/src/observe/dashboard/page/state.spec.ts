import { keepPlaces } from './state.js';

it('keeps rows in their places for five seconds, and puts new ones last', () => {
  const show = (rows: readonly string[], places: Parameters<typeof keepPlaces>[2], now: number) =>
    keepPlaces(rows, (row) => row, places, now);
  const first = show(['a', 'b', 'c'], undefined, 0);
  const second = show(['new', 'c', 'a'], first.places, 4_999);
  expect(second.rows).toEqual(['a', 'c', 'new']);
  expect(show(['new', 'c', 'a'], second.places, 5_000).rows).toEqual(['new', 'c', 'a']);
});

it('begins the five seconds when an order changes, not when it was last seen', () => {
  const first = keepPlaces(['a', 'b'], String, undefined, 0);
  const changed = keepPlaces(['b', 'a'], String, first.places, 60_000);
  expect(changed.rows).toEqual(['b', 'a']);
  expect(keepPlaces(['a', 'b'], String, changed.places, 62_000).rows).toEqual(['b', 'a']);
});
