/** Compares two values of a column as the database would. MikroORM's own comparison depends on the order of JSON keys, for example. */
import { isDeepStrictEqual, types } from 'node:util';
import {
  DecimalType,
  JsonType,
  RawQueryFragment,
  type EntityProperty,
  type Platform,
  type Type,
} from '@mikro-orm/core';

/**
 * Whether two values of a column are equal once the database has stored them.
 *
 * @param ours - the value from an entity's snapshot. The database may have rounded it when it was stored.
 */
export function isSameValue(
  column: EntityProperty,
  ours: unknown,
  theirs: unknown,
  platform: Platform,
): boolean {
  if (ours === theirs) return true;
  if (isNull(ours) || isNull(theirs)) return isNull(ours) && isNull(theirs);
  if (ours instanceof RawQueryFragment)
    return (
      theirs instanceof RawQueryFragment &&
      ours.sql === theirs.sql &&
      isDeepStrictEqual(ours.params, theirs.params)
    );
  const { customType, embeddable, targetMeta, columnTypes: [type = ''] = [] } = column;
  if (embeddable === undefined && targetMeta !== undefined) {
    // The column is a foreign key. If one value is a `Date` and the other is not, both are compared as dates, because a driver may return a
    // date key as text.
    if (types.isDate(ours) !== types.isDate(theirs))
      return +new Date(ours as string) === +new Date(theirs as string);
    // Converts `ours`, the entity's foreign key, to its database form if the key has a custom type and is still an object. MikroORM 6 skips
    // that conversion when it fills in the other side of a relation.
    const isConverted =
      typeof ours !== 'object' || Array.isArray(ours) || ArrayBuffer.isView(ours) || types.isDate(ours);
    return (
      hashOf(isConverted ? ours : (customType?.convertToDatabaseValue(ours, platform) ?? ours)) ===
      hashOf(theirs)
    );
  }
  if (isJson(column)) {
    if (textOf(parsed(ours)) === textOf(parsed(theirs))) return true;
  } else if (textOf(ours) === textOf(theirs) || isStoredAs(type, ours, theirs, platform)) {
    return true;
  }
  try {
    return customType !== undefined && isSameByType(customType, ours, theirs, platform);
  } catch {
    // The column's custom type has thrown, so the two values are treated as different. That can happen with a type that converts its values
    // in SQL, because it may be unable to parse the format that it sends.
    return false;
  }
}

function isJson({ embeddable, customType, columnTypes: [type = ''] = [] }: EntityProperty): boolean {
  return embeddable !== undefined || type.startsWith('json') || customType instanceof JsonType;
}

/**
 * Whether the driver's value for a JSON column is ambiguous: `'1'` may be the JSON text of a number, or an already parsed string. Only
 * MikroORM's conversion can tell.
 */
export function isAmbiguous(column: EntityProperty, value: unknown): boolean {
  return typeof value === 'string' && isJson(column) && typeof parsed(value) !== 'object';
}

export function isNull(value: unknown): value is null | undefined {
  return value === null || value === undefined;
}

/** Flattens a primary or foreign key into the values of its columns. MikroORM keeps composite keys in arrays or objects. */
export function partsOf(key: unknown): unknown[] {
  const isSingle = typeof key !== 'object' || key === null || types.isDate(key) || ArrayBuffer.isView(key);
  return isSingle ? [key] : Object.values(key).flatMap(partsOf);
}

/** Turns a primary or foreign key into a string that is the same for all forms of the key, such as an array and an object. */
export function hashOf(key: unknown): string {
  if (typeof key !== 'object') return `${key as string}`;
  return partsOf(key)
    .map((part) => (typeof part === 'object' ? JSON.stringify(part) : hashOf(part)))
    .join('\0');
}

/** Serializes a value as JSON with sorted keys, so that the order of keys doesn't affect a comparison. */
function textOf(value: unknown): string {
  return JSON.stringify(value, (_key, each: unknown) => {
    if (typeof each === 'bigint' || (typeof each === 'number' && !Number.isFinite(each))) return String(each);
    if (typeof each !== 'object' || each === null || Array.isArray(each)) return each;
    return Object.fromEntries(Object.entries(each).sort(([one], [other]) => (one < other ? -1 : 1)));
  });
}

/**
 * Parses a string as JSON, and returns any other value, or invalid JSON, unchanged. MikroORM's snapshots and some drivers have JSON as
 * text.
 */
function parsed(value: unknown): unknown {
  try {
    return typeof value === 'string' ? JSON.parse(value) : value;
  } catch {
    return value;
  }
}

/** Whether a column of this SQL type stores `ours` as `theirs`. For example, `numeric(10,2)` stores 2.5 as 2.50. */
function isStoredAs(type: string, ours: unknown, theirs: unknown, platform: Platform): boolean {
  if (types.isDate(ours) && types.isDate(theirs)) {
    const usual = /^(datetime|timestamp)$/.test(type) ? platform.getDefaultDateTimeLength() : 3;
    const digits = Number(/\((\d)\)/.exec(type)?.[1] ?? usual);
    const unit = 10 ** (3 - Math.min(digits, 3));
    return +theirs % unit === 0 && Math.abs(+ours - +theirs) < unit;
  }
  if (typeof ours === 'object' || typeof theirs === 'object') return false;
  // Booleans are compared by truthiness, because MySQL returns 0 and 1, and a joined query leaves those numbers in the entity's snapshot.
  if (typeof ours === 'boolean' || typeof theirs === 'boolean') return Boolean(ours) === Boolean(theirs);
  if (type === 'uuid') return hashOf(ours).toLowerCase() === theirs;
  if (/^char(acter)?\(/.test(type)) return hashOf(ours).trimEnd() === hashOf(theirs).trimEnd();
  if (type === 'real') return Math.fround(Number(ours)) === Math.fround(Number(theirs));
  if (!/^(numeric|decimal)/.test(type)) return hashOf(ours) === hashOf(theirs);
  return withoutLastZeros(hashOf(ours)) === withoutLastZeros(hashOf(theirs));
}

/**
 * Removes the trailing zeros of a decimal's fraction. It uses a loop, because a regular expression would start again at each zero, and take
 * quadratic time.
 */
function withoutLastZeros(decimal: string): string {
  if (!/\.\d*$/.test(decimal)) return decimal;
  let end = decimal.length;
  while (decimal[end - 1] === '0') end -= 1;
  return decimal.slice(0, decimal[end - 1] === '.' ? end - 1 : end);
}

/**
 * Compares two database values by means of the column's custom type. A type that encrypts with a random IV sends another value each time,
 * so for such a type the decrypted values are compared.
 */
function isSameByType(
  type: Type<unknown, unknown>,
  ours: unknown,
  theirs: unknown,
  platform: Platform,
): boolean {
  // `DecimalType` compares decimals as floats, which can hide a difference. So its comparison is used only if the entity's value (`ours`)
  // has more decimal places than the row's (`theirs`), as when the database has rounded it.
  const scaleOf = (value: unknown): number => hashOf(value).split('.')[1]?.length ?? 0;
  if (type instanceof DecimalType && scaleOf(ours) <= scaleOf(theirs)) return false;
  if (type.compareValues !== undefined) return type.compareValues(ours, theirs);
  if (type instanceof JsonType || typeof ours !== typeof theirs) return false;
  const [one, other] = [ours, theirs].map((value) => type.convertToJSValue(value, platform));
  const sent = (value: unknown): string => textOf(type.convertToDatabaseValue(value, platform));
  if (sent(one) === sent(one)) return sent(one) === sent(other);
  // Values that serialize to `{}` are treated as different, because objects with only #private fields are always deep-equal.
  return isDeepStrictEqual(one, other) && textOf(one) === textOf(other) && textOf(one) !== '{}';
}
