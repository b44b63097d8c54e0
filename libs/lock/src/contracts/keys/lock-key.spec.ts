import { ObjectId } from 'bson';
import { LockKeyError } from '../lock-error.js';
import { checkKey, escapeSegment, resourceOf, unescapeSegment } from './lock-key.js';

describe('the name of a lock', () => {
  it.each(['a:b', '50%', '<x>', '{tag}', 'line\nbreak', '\u0085', 'plain', '한글 🔒', '%3A'])(
    'keeps the value %j within its own segment, and gives it back',
    (value) => {
      const segment = escapeSegment(value);
      expect(segment).not.toMatch(/[:<>{}\p{Cc}]/u);
      expect(unescapeSegment(segment)).toBe(value);
    },
  );

  it('gives two different values two different segments', () => {
    expect(escapeSegment('a:b')).not.toBe(escapeSegment('a%3Ab'));
  });

  it('escapes an ObjectId or a number as a placeholder does', () => {
    const id = new ObjectId();
    expect([id, 42, 42n].map(escapeSegment)).toEqual([id.toHexString(), '42', '42']);
  });

  it.each([undefined, null, NaN, { _bsontype: 'ObjectId' }, ['a']])('refuses to escape %p', (value) => {
    expect(() => escapeSegment(value as never)).toThrow(LockKeyError);
  });

  it('names the resource by the first segment', () => {
    expect([resourceOf('stock:42'), resourceOf('settle'), resourceOf('a:b:c')]).toEqual([
      'stock',
      'settle',
      'a',
    ]);
  });

  it.each([
    ['', /not empty/],
    [undefined as unknown as string, /type undefined/],
    ['한'.repeat(342), /1026 bytes, and 1024 are the most/],
    ['a\u0000b', /control characters/],
    ['half \ud83d of a pair', /half of an emoji.* toWellFormed\(\)/],
  ])('refuses %j', (name, message) => {
    expect(() => checkKey(name)).toThrow(LockKeyError);
    expect(() => checkKey(name)).toThrow(message);
  });

  it('accepts a cut emoji after the cure that its error names', () => {
    expect(() => checkKey(`tag:${escapeSegment('Party 🎉'.slice(0, 7).toWellFormed())}`)).not.toThrow();
  });

  it('accepts 1 024 bytes of anything else', () => {
    expect(() => checkKey('한'.repeat(341) + 'x')).not.toThrow();
    expect(() => checkKey('with space, {brace} and <angle>')).not.toThrow();
  });
});
