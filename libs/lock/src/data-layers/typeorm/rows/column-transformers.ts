/**
 * Finds the value that a column with a transformer stores for a segment of a key.
 *
 * A segment is a string, but the transformer's `to()` expects the property's type: `'1' + 1` is `'11'`, and `'0'` is true. TypeORM's
 * metadata doesn't have that type. So the string is tried first, and counts if `from()` turns the stored value back into that string.
 * Otherwise `to()` gets each type that the string can stand for, until `from()` returns a value of the same type.
 */
import type { ValueTransformer } from 'typeorm';
import { attempt } from '../../../utils/provider-proxies.js';

/**
 * Parses a text as a column's value, or returns undefined if it can't be one. The same type as `ColumnValueReader` in `column-values.ts`.
 */
type Reader = (text: string) => string | undefined;

/**
 * Returns a function that turns a segment of a lock key into the value that a column with transformers stores for it.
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
   * Detects that a transformer has mapped a key's segment (`value`) to the wrong row. It passes the `stored` value back through `from()`,
   * and checks whether that gives something else, such as `'closed'` for the segment `1`, or `true` for `2`. An object can't be compared,
   * and gives false.
   */
  const isOtherRow = (value: string, stored: string): boolean => {
    if (stored === value) return false;
    const loaded = load(stored);
    // `from()` has returned a string, which may be just another spelling of the key's segment, such as upper case, or with a prefix. So the
    // string means another row only if it is no valid value of the column, and doesn't contain the segment.
    if (typeof loaded === 'string') return read(loaded) === undefined && !loaded.includes(value);
    const number = Number(value);
    // A segment that is not a number may still name the right row. It may be a formatted number, such as `123-456`, or differ from the
    // stored text only in case.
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
    // This last call has no `attempt()` around it, because an error of `to()` may be the application's own validation, and must reach the
    // caller.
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
