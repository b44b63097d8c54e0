import { markFirstValues } from './first-values.js';

it('marks a variable once per connection', () => {
  const connection = {};
  expect(markFirstValues(connection, 'SET @tenant = 1')).toContain('@tenant IS NULL');
  expect(markFirstValues(connection, 'SET @tenant = 2')).toBeUndefined();
});

it.each([
  'SET @changed = ROW_COUNT()',
  'GET DIAGNOSTICS @rows = ROW_COUNT; SET @changed = @rows',
  'BEGIN NOT ATOMIC GET DIAGNOSTICS @rows = ROW_COUNT; SET @changed = @rows; END',
])('sends nothing before %s, which reads the last statement', (sql) => {
  expect(markFirstValues({}, sql)).toBeUndefined();
});
