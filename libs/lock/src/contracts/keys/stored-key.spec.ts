import * as fc from 'fast-check';
import { Random } from 'test/support/random';
import { checkKey, escapeSegment } from './lock-key.js';
import { storedKey } from './stored-key.js';

const check = <Values extends [unknown, ...unknown[]]>(property: fc.Property<Values>) =>
  fc.assert(property, { seed: 20270104, numRuns: 3_000 });

/** What a template makes of a value. */
const template = fc
  .constantFrom(
    'stock:<>',
    'userProfile:<>:cart',
    '<>',
    'order-<>',
    'order:v2-<>',
    'file:<>/parts',
    'a:order_<>_items',
  )
  .map((text) => (value: string) => text.replace('<>', () => escapeSegment(value)));
const spaces = fc.string({ unit: fc.constantFrom(' ', '\t', '\u00a0'), maxLength: 2 });
const anyCase = (text: string) =>
  fc
    .array(fc.boolean(), { minLength: text.length, maxLength: text.length })
    .map((upper) =>
      [...text].map((letter, index) => (upper[index] ? letter.toUpperCase() : letter)).join(''),
    );

/** A value, and another spelling of it. */
const integer = fc
  .tuple(fc.bigInt({ min: 0n, max: 10n ** 20n }), fc.nat(40), fc.constantFrom('', '+'))
  .map(([number, zeros, sign]) => [`${number}`, `${sign}${'0'.repeat(zeros)}${number}`]);
const uuid = fc
  .uuid()
  .filter((id) => /[a-f]/.test(id))
  .chain((id) => {
    const solid = id.replaceAll('-', '');
    const forms = fc.constantFrom(id, solid, `{${id}}`, `{${solid}}`, solid.replace(/.{4}(?!$)/g, '$&-'));
    return fc.tuple(fc.constant(id), forms.chain(anyCase));
  });
const word = fc
  .stringMatching(/^[a-zé][a-z0-9é@.]{0,12}$/)
  .chain((text) => fc.tuple(fc.constant(text), anyCase(text)));
const hostile = fc.string({
  unit: fc.constantFrom(...' %:<>{}\n0023579aAbBfF-+._/'),
  minLength: 1,
  maxLength: 24,
});

describe('the stored key', () => {
  it.each([
    ['an integer', integer],
    ['a UUID', uuid],
    ['a word', word],
  ])('is the same for all spellings of %s', (_, values: fc.Arbitrary<string[]>) =>
    check(
      fc.property(template, values, spaces, spaces, (keyOf, [value, other], before, after) => {
        expect(storedKey(keyOf(before + other + after))).toBe(storedKey(keyOf(value)));
      }),
    ),
  );

  it('is the same whether or not a value is escaped', () =>
    check(
      fc.property(hostile, (value) => {
        expect(storedKey(`item:${escapeSegment(value)}`)).toBe(storedKey(`item:${value}`));
      }),
    ));

  it('can be locked, whatever the value', () =>
    check(
      fc.property(
        template,
        fc.oneof(hostile, fc.string({ unit: 'grapheme', minLength: 1 })),
        (keyOf, value) => checkKey(storedKey(keyOf(value))),
      ),
    ));

  it('is the key itself for a plain value, so that its lock stays in place', async () => {
    const plain = fc.oneof(
      fc.bigInt().map(String),
      fc.uuid(),
      fc.stringMatching(/^6[0-9a-f]{2}[a-f][1-9][0-9a-f]{19}$/),
      fc
        .date({ min: new Date(0), max: new Date(4e12), noInvalidDate: true })
        .map((date) => date.toISOString().slice(0, 10)),
      fc.stringMatching(/^[a-z]{1,8}(?:[ +._-][a-z]{1,8})?(?:[1-9]\d?)?(?:@[a-z]{1,8}\.com)?$/),
      fc.ipV4(),
    );
    await check(
      fc.property(template, plain, (keyOf, value) => void expect(storedKey(keyOf(value))).toBe(keyOf(value))),
    );
  });

  it.each([
    ['invoice:INV0042', 'invoice:inv42'],
    ['stock:42.0', 'stock:42'],
    ['stock:-007', 'stock:-7'],
    ['stock:-0', 'stock:0'],
    ['name:e\u0301', 'name:\u00e9'],
    ['042:items', '42:items'],
    ['3F2504E0-4F89-41D3-9A0C-0305E82C3301:items', '3f2504e0-4f89-41d3-9a0c-0305e82c3301:items'],
    ['dailyReport', 'dailyreport'],
    ['a:3f2504e04f8941d39a0c0305e82c3301/042', 'a:3f2504e0-4f89-41d3-9a0c-0305e82c3301/42'],
  ])('of %s is %s', (key, stored) => expect(storedKey(key)).toBe(stored));

  it.each([
    'userProfile:7',
    'price:1.05',
    'api:v1.05',
    'mail:ann007@example.com',
    'page:a%2520b',
    'id:00000000-0000-0000-0000-000000000042',
    'ip:::1',
  ])('of %s is that key', (key) => expect(storedKey(key)).toBe(key));

  it('fits into a store if the typed key does', () => {
    const url = `page:${'%2F'.repeat(300)}`;
    const stored = [url, url.toLowerCase(), `${url}x`].map((key) => storedKey(key));
    stored.forEach(checkKey);
    expect([stored[0] === stored[1], stored[0] === stored[2]]).toEqual([true, false]);
  });

  it('changes only the case of UUIDs with normalize: false', () => {
    const key = 'a:007:Ann:3F2504E0-4F89-41D3-9A0C-0305E82C3301';
    expect(storedKey(key, { normalize: false })).toBe('a:007:Ann:3f2504e0-4f89-41d3-9a0c-0305e82c3301');
  });
});

describe('a long generated id', () => {
  const BASE62 = 'ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789';
  const counted = (start: string, digits = BASE62) =>
    [...digits].flatMap((high) => [...digits].map((low) => start + high + low));
  const isKept = (key: string) => storedKey(key) === storedKey(key, { normalize: false });

  it.each([
    'cus_NffrFeUfNV2Hib',
    'cus_NffrFeUfNVxHib',
    'pi_3MtwBwLkdIwHu7ix28a3tqPa',
    '001D000000IqhSL',
    '001D000000IQHSLIAZ',
    '001D000000AbCdE',
    'AAMkAGI2THVSAAA-0042-x+/Q==',
    '-NxYz3kQ9vLm_007-aBc',
    'V1StGXR8_Z5jdHi6B-myT',
    'AAMkAGI2THVSAAA-3F2504E0-4F89-41D3-9A0C-0305E82C3301',
  ])('locks as with normalize: false: %s', (id) => {
    const keys = ['mail:<>', '<>', '<>:mails', 'mail:7:<>:body', 'mail-<>', 'file:<>.eml'];
    expect(keys.map((key) => key.replace('<>', id)).filter((key) => !isKept(key))).toEqual([]);
    expect(storedKey(`mail:ACME:042: ${id} `)).toBe(storedKey(`mail:acme:42:${id}`));
  });

  it.each([
    ['Salesforce', counted('0015g00000AbC')],
    ['an old instance of Salesforce', counted('00130000003ab')],
    ['Outlook', counted('AAMkAGVmMDEzMTM4LTZmYWUtNDdkNC1hMDZi', `${BASE62}+/`).map((id) => `${id}AAA=`)],
    ['Firebase', counted('-NxYz3kQ9vLmTq7aBc', `${BASE62}-_`)],
  ])('differs from the next ones of %s', (_, ids) =>
    expect(new Set(ids.map((id) => storedKey(`mail:${id}`))).size).toBe(ids.length),
  );

  it.each([
    ['cus_', 14, BASE62],
    ['', 20, BASE62],
    ['', 21, `${BASE62}-_`],
  ])('is known in 97 of 100 random ones with "%s" and %d characters', (start, length, digits) => {
    const random = new Random(20270105);
    const idOf = () => Array.from({ length }, () => random.pick([...digits])).join('');
    const keys = Array.from({ length: 2_000 }, () => `item:${start}${idOf()}`);
    expect(keys.filter(isKept).length / keys.length).toBeGreaterThan(0.97);
  });

  it.each([
    'Ann.McDonald1987xQ@Example.com',
    'xK9mQ2vLp8RtZw4Yb@example.com',
    'BlackFriday2027',
    'Save20OffXmas2027',
    'SUMMER-sale-2027-Vip',
    'x7K9-m2P4-q8R3-t5V6',
    'JohnSmithJr1985',
    'ChristopherMcDonald',
    'aB3dE6gH9',
    'INV-000000000000042',
    'MAT-000000000000012345',
    '0x52908400098527886E0F7030069857D2E4169eE7',
    'wallet-0x52908400098527886E0F7030069857D2E4169eE7',
    '01ARZ3NDEKTSV4RRFFQ69G5FAV',
    '01ArZ3NdEkTsV4RrFfQ69G5FaV',
    'user_01ARZ3NDEKTSV4RRFFQ69G5FAV',
    'Order-3F2504e0-4f89-41D3-9a0C-0305E82c3301',
  ])('is not seen in %s, whose spellings are one lock', (value) => {
    const spellings = [value, value.toLowerCase(), value.toUpperCase()];
    expect(new Set(spellings.map((each) => storedKey(`item:${each}`))).size).toBe(1);
  });
});

it('is the same with a space at its end, which spares no step of the rule', async () => {
  const parts = fc.constantFrom(...'0012aF_-:Z', 'abcdef01', 'ABCD-', '0123456789abcdef', '007');
  const keys = fc.array(parts, { minLength: 1, maxLength: 12 }).map((each) => each.join(''));
  await check(fc.property(keys, (key) => void expect(storedKey(key)).toBe(storedKey(`${key} `))));
});
