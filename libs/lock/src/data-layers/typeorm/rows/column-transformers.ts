/**
 * Converts a value from a lock key, such as the `42` in `stock:42`, into what the database stores, for a column with a TypeORM transformer.
 *
 * The key's value is a string, but the transformer's `to()` expects the property's type, which TypeORM's metadata doesn't tell. The wrong
 * type gives wrong results: `'1' + 1` is `'11'`, and `'0'` is truthy. So the type is found by trial:
 *
 * 1. `to()` gets the string. The result is accepted if `from()` turns it back into that string.
 * 2. Otherwise `to()` gets the value as a number, a bigint or a boolean, until `from()` returns that same type.
 */
import type { ValueTransformer } from 'typeorm';
import { attempt } from '../../../utils/provider-proxies.js';

/**
 * Parses a text as a column's value, or returns undefined if it can't be one. The same type as `ColumnValueReader` in `column-values.ts`.
 */
type Reader = (text: string) => string | undefined;

/**
 * Returns a function that converts a value from a lock key, such as the `42` in `stock:42`, into what the database stores. That function
 * applies the column's TypeORM `transformers`.
 *
 * @param read - parses a text as a value of the column, without the transformers
 * @param asLoaded - turns a stored value into what the driver gives to `from()`
 */
export function transformingReader(
  transformers: readonly ValueTransformer[],
  read: Reader,
  asLoaded: (stored: string) => unknown,
): Reader {
  const store = (value: unknown): string | undefined => {
    const stored = transformers.reduce((last, each): unknown => each.to(last), value);
    // The transformer's result is validated with `read`, because a numeric column's value is later put into the SQL without quotes.
    return ['string', 'number', 'bigint'].includes(typeof stored) ? read(String(stored)) : undefined;
  };
  const load = (stored: string): unknown =>
    attempt(() => transformers.reduceRight((last, each): unknown => each.from(last), asLoaded(stored)));

  /**
   * Whether the column's transformer has turned the `value` from a lock key into a `stored` value that belongs to another row. To find out,
   * this converts `stored` back with `from()`. The row is wrong if, for example, `1` comes back as `'closed'`, or `2` as `true`. If an
   * object comes back, it can't be compared, and this returns false.
   */
  const isOtherRow = (value: string, stored: string): boolean => {
    if (stored === value) return false;
    const loaded = load(stored);
    // The transformer's `from()` may return another string than the lock key's `value` for the same row, for example in upper case or with
    // a prefix. So a string is taken for another row only if it is invalid for the column, and doesn't contain `value` either.
    if (typeof loaded === 'string') return read(loaded) === undefined && !loaded.includes(value);
    const number = Number(value);
    // The transformer's `from()` has returned something other than a string, which is compared with the lock key's `value` as a number
    // below. That can't work for a formatted number such as `123-456`, or for a text that the transformer has only changed in case. So
    // those values are accepted here, unless `from()` has returned a boolean.
    const isSpelling = /\d/.test(value) || stored.toLowerCase() === value.toLowerCase();
    if (Number.isNaN(number) && isSpelling && typeof loaded !== 'boolean') return false;
    return ['number', 'bigint', 'boolean'].includes(typeof loaded) && Number(loaded) !== number;
  };

  return (text) => {
    const value = read(text);
    if (value === undefined) return undefined;
    const ofText = attempt(() => store(value));
    if (ofText !== undefined && attempt(() => String(load(ofText))) === value) return ofText;
    for (const typed of otherTypesOf(value)) {
      const stored = attempt(() => store(typed));
      if (stored !== undefined && typeof load(stored) === typeof typed) return stored;
    }
    // No type of the value has survived the round trip through `to()` and `from()`, so the result for the plain string is used. If `to()`
    // throws for it, the error is not swallowed. It may come from the application's own validation, and the locked call must fail with it.
    const stored = ofText ?? store(value);
    return stored === undefined || isOtherRow(value, stored) ? undefined : stored;
  };
}

/** The number, bigint and boolean that a string can be converted to without loss. */
function otherTypesOf(text: string): readonly unknown[] {
  const number = Number(text);
  const isExact = Number.isFinite(number) && String(number) === text;
  const flag = FLAGS.get(text);
  return [
    ...(isExact ? [number] : []),
    ...(/^-?\d{1,64}$/.test(text) ? [BigInt(text)] : []),
    ...(flag === undefined ? [] : [flag]),
  ];
}

const FLAGS: ReadonlyMap<string, boolean> = new Map(
  Object.entries({ 0: false, 1: true, false: false, true: true }),
);
