/**
 * Finds the value that a column with a transformer stores for a segment of a key.
 *
 * A segment is a string, but the transformer's `to()` expects the property's type: `'1' + 1` is `'11'`, and `'0'` is true. TypeORM's
 * metadata doesn't have that type. So the string is tried first, and counts if `from()` turns the stored value back into that string.
 * Otherwise `to()` gets each type that the string can stand for, until `from()` returns a value of the same type.
 */
import type { ValueTransformer } from 'typeorm';
import { attempt } from '../../../utils/provider-proxies.js';

/** The same type as `ColumnValueReader` in `column-values.ts`. */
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
    // The transformer's result is parsed again, because a number is put into the SQL without quotes.
    return ['string', 'number', 'bigint'].includes(typeof stored) ? read(String(stored)) : undefined;
  };
  const load = (stored: string): unknown =>
    attempt(() => transformers.reduceRight((last, each): unknown => each.from(last), asLoaded(stored)));

  /**
   * Whether the stored value belongs to another row than the key means. That shows if it loads as another property value, such as
   * `'closed'` for the segment `1`, or `true` for `2`. If it loads as an object, nothing can be said, and the result is false.
   */
  const isOtherRow = (value: string, stored: string): boolean => {
    if (stored === value) return false;
    const loaded = load(stored);
    // A loaded string may still mean the same row, if it is another spelling, such as upper case, or has a prefix.
    if (typeof loaded === 'string') return read(loaded) === undefined && !loaded.includes(value);
    const number = Number(value);
    // A segment that is no number may still be another spelling of a number, such as `123-456`, or of the stored text.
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
