import { parseSettings, parseSetting } from './text-settings.js';

describe('settings as text', () => {
  it.each([
    ['5000', 5_000],
    [' "5000"\r', 5_000],
    ['10_000', 10_000],
    ['500ms', 500],
    ['30s', 30_000],
    ["'5m'", 300_000],
    ['5 Minutes', 300_000],
    ['1.5h', 5_400_000],
    ['0.125s', 125],
    ['1m 30s', 90_000],
    ['2d', 172_800_000],
    ['Infinity', Infinity],
  ])('reads the duration %j', (text, milliseconds) => {
    expect(parseSetting(text, 'duration')).toBe(milliseconds);
  });

  it.each(['5.000', '5,000', '5.000ms', '1,5s', '-5', '5 weeks', '5s3', 's', '0x10', '1e3'])(
    'leaves %j to the check of the option',
    (text) => expect(parseSetting(text, 'duration')).toBe(text),
  );

  it.each([
    ['false', false],
    ['FALSE', false],
    ['0', false],
    ['"off"', false],
    ['true ', true],
    ['1', true],
    ['maybe', 'maybe'],
  ])('reads the switch %j', (text, value) => expect(parseSetting(text, 'boolean')).toBe(value));

  it.each([
    ['stock', ['stock']],
    ['stock, order,', ['stock', 'order']],
    ['"stock,order"', ['stock', 'order']],
    ['"stock", "order"', ['stock', 'order']],
  ])('reads the list %j', (text, list) => expect(parseSetting(text, 'list')).toEqual(list));

  it('reads only the named options, and leaves the given object alone', () => {
    const given = Object.freeze({ ttl: '1s', limit: 2, prefix: '5' });

    expect(parseSettings(given, { ttl: 'duration', limit: 'number' })).toEqual({
      ttl: 1_000,
      limit: 2,
      prefix: '5',
    });
  });
});
