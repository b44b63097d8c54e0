import * as fc from 'fast-check';
import { LockConfigurationError, LockKeyError } from 'nestjs-distributed-lock';
import {
  checkKey,
  escapeSegment,
  MAX_KEY_BYTES,
  resourceOf,
  unescapeSegment,
} from '../../libs/lock/src/contracts/keys/lock-key';
import { compileKeyTemplate, type KeyTemplate } from '../../libs/lock/src/core/decorators/method-key';
import { stateKey } from '../../libs/lock/src/stores/redis/lock-route';
import { alikeTexts, hostileText } from './hostile-text';

/** The value of a placeholder. */
const value = fc.oneof(
  hostileText,
  fc.integer(),
  fc.double({ noNaN: true, noDefaultInfinity: true }),
  fc.bigInt(),
  fc.boolean(),
);

/** The literal text of a template. */
const literal = fc.stringMatching(/^[a-z][a-z0-9_ .%-]{0,5}$/);

/** A template with `count` placeholders, each in its own segment, and literal text around them. */
const template = fc
  .array(fc.record({ before: fc.option(literal), after: fc.option(literal), plain: fc.option(literal) }), {
    minLength: 1,
    maxLength: 4,
  })
  .map((segments) =>
    segments
      .flatMap(({ before, after, plain }, index) => [
        ...(plain === null ? [] : [plain]),
        `${before ?? ''}<${index}>${after ?? ''}`,
      ])
      .join(':'),
  );

const templateAndValues = template.chain((source) => {
  const count = source.split('<').length - 1;
  const values = fc.array(value, { minLength: count, maxLength: count });
  return fc.record({ source: fc.constant(source), values });
});

/** Values that aren't text, and similar ones. A number equals its digits, as in the `<id>` of a URL. */
const ALIKE_VALUES: readonly (readonly [unknown, unknown])[] = [
  [2n ** 64n, 2n ** 64n + 1n],
  [2 ** 53, 2n ** 53n + 1n],
  [0.3, 0.1 + 0.2],
  [1, 1.5],
  [1, -1],
  [1e21, '1e21'],
  [true, false],
  [true, 1],
  [false, 'False'],
];

/** Values of which one differs. */
function nearly(values: readonly unknown[], index: number): fc.Arbitrary<readonly unknown[][]> {
  return fc
    .oneof({ weight: 9, arbitrary: alikeTexts }, { weight: 1, arbitrary: fc.constantFrom(...ALIKE_VALUES) })
    .map((alike) => alike.map((replaced) => values.with(index, replaced)));
}

/** Values that would be equal without escaping: the end of a segment moves from one to the next. */
function moved(
  values: readonly unknown[],
  index: number,
  between: string,
): fc.Arbitrary<readonly unknown[][]> {
  return fc
    .tuple(hostileText, hostileText, hostileText)
    .map(([start, middle, end]) => [
      values.with(index, start).with(index + 1, `${middle}${between}${end}`),
      values.with(index, `${start}${between}${middle}`).with(index + 1, end),
    ]);
}

/** A template, and two similar inputs. */
const alikeInputs = templateAndValues.chain(({ source, values }) => {
  const literals = source.split(/<\d>/).slice(1, -1);
  const inputs = fc.oneof(
    ...values.map((_, index) => nearly(values, index)),
    ...literals.map((between, index) => moved(values, index, between)),
  );
  return fc.record({ source: fc.constant(source), inputs });
});

describe('keys', () => {
  it('differ for different inputs', async () => {
    await fc.assert(
      fc.property(alikeInputs, ({ source, inputs }) => {
        const compiled = compile(source);
        expectApart(inputs.map((input) => bytesOf(() => compiled.resolve({}, input))));
      }),
      { seed: 1, numRuns: 5_000 },
    );
  });

  it.each(['<0><1>', 'stock:<0>-<1>', '<0>:<1>x<2>'])(
    'are refused at class definition when two inputs could give one key: %s',
    (source) => {
      expect(() => compile(source)).toThrow(LockConfigurationError);
      expect(() => compile(source)).toThrow(/two placeholders in one segment/);
    },
  );

  it('keep each value inside its segment', async () => {
    await fc.assert(
      fc.property(templateAndValues, ({ source, values }) => {
        const compiled = compile(source);
        const name = compiled.resolve({}, values);
        expect(name.split(':')).toHaveLength(source.split(':').length);
        expect(name).not.toMatch(/[<>{}]/);
        if (compiled.resource !== undefined) expect(resourceOf(name)).toBe(compiled.resource);
        if (!/[\p{Cs}]/u.test(name) && Buffer.byteLength(name) <= MAX_KEY_BYTES) checkKey(name);
      }),
      { seed: 1, numRuns: 2_000 },
    );
  });

  it.each([undefined, null, '', NaN, Infinity, {}, [], new Date(0), Symbol('a'), () => 'a'])(
    'are refused when a value is %p, because all calls would share the lock',
    (hostile) => {
      expect(() => compile('stock:<0>').resolve({}, [hostile])).toThrow(LockKeyError);
    },
  );

  it('are rejected when UTF-8 would make two keys equal', async () => {
    await fc.assert(
      fc.property(alikeTexts, (texts) => {
        expectApart(texts.map((text) => bytesOf(() => text)));
        expectApart(texts.map((text) => bytesOf(() => `stock:${escapeSegment(text)}`)));
      }),
      { seed: 1, numRuns: 5_000 },
    );
  });

  it.each([
    ['x\ud800', 'x\udc00'],
    ['x\ud800', 'x\ufffd'],
    ['\udc00x', '\ufffdx'],
    ['\ud83d', '\ude00'],
  ])('are refused with a lone surrogate: %j is not %j', (one, other) => {
    expect(() => checkKey(`stock:${one}`)).toThrow(LockKeyError);
    expectApart([one, other].map((text) => bytesOf(() => `stock:${text}`)));
  });

  it('can be unescaped', async () => {
    await fc.assert(
      fc.property(hostileText, (text) => {
        expect(unescapeSegment(escapeSegment(text))).toBe(text);
        expect(escapeSegment(text)).not.toMatch(/[:<>{}\p{Cc}]/u);
      }),
      { seed: 1, numRuns: 2_000 },
    );
  });
});

describe("a lock's keys in Redis", () => {
  const isName = (text: string): boolean => text !== '' && !/[\p{Cc}\p{Cs}]/u.test(text);
  const name = hostileText.filter(isName);
  const prefix = fc.constantFrom('', 'lock:', 'my shop:');

  it('are in one slot of a Cluster, with the whole key as hash tag', async () => {
    await fc.assert(
      fc.property(prefix, name, (start, text) => {
        const state = stateKey(start, text);
        expect(hashTag(state)).toBe(state.slice(start.length + 1, -1));
        expect(decodeURIComponent(hashTag(state).replace(/%(?!7B|7D|25)/g, '%25'))).toBe(text);
      }),
      { seed: 1, numRuns: 1_000 },
    );
  });

  it('differ from those of another lock', async () => {
    await fc.assert(
      fc.property(prefix, alikeTexts, (start, [one, other]) => {
        fc.pre(isName(one) && isName(other));
        const keys = [one, other].map((text) => stateKey(start, text));
        // A lock's queue has its key with an ending.
        expect(new Set([...keys, ...keys.map((key) => `${key}:queue`)]).size).toBe(4);
      }),
      { seed: 1, numRuns: 2_000 },
    );
  });
});

/** The part of a key that decides its slot: between the first brace and the next closing one. */
function hashTag(key: string): string {
  const start = key.indexOf('{');
  const end = key.indexOf('}', start);
  return start < 0 || end <= start + 1 ? key : key.slice(start + 1, end);
}

/** The key that the store gets, or undefined if the key is rejected. */
function bytesOf(key: () => string): string | undefined {
  try {
    const name = key();
    checkKey(name);
    return Buffer.from(name).toString('hex');
  } catch (error) {
    expect(error).toBeInstanceOf(LockKeyError);
    return undefined;
  }
}

function expectApart(names: readonly (string | undefined)[]): void {
  const given = names.filter((name) => name !== undefined);
  expect(new Set(given).size).toBe(given.length);
}

function compile(source: string): KeyTemplate {
  return compileKeyTemplate(source, { label: 'Shop.sell', parameters: undefined });
}
