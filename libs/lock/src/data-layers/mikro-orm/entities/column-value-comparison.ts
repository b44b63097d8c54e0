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

/** @param ours - from a snapshot. The database may have rounded it since. */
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
    // A driver gives a foreign key that is a date as text.
    if (types.isDate(ours) !== types.isDate(theirs))
      return +new Date(ours as string) === +new Date(theirs as string);
    // When MikroORM 6 sets the other side of a relation, it leaves a custom key unconverted.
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
    // A type that converts in SQL may not read what it sends.
    return false;
  }
}

function isJson({ embeddable, customType, columnTypes: [type = ''] = [] }: EntityProperty): boolean {
  return embeddable !== undefined || type.startsWith('json') || customType instanceof JsonType;
}

/** Whether a driver's value may be JSON as text or a string in JSON, as `'1'` may. Only MikroORM's conversion tells. */
export function isAmbiguous(column: EntityProperty, value: unknown): boolean {
  return typeof value === 'string' && isJson(column) && typeof parsed(value) !== 'object';
}

export function isNull(value: unknown): value is null | undefined {
  return value === null || value === undefined;
}

/** The values of the columns of a key, which MikroORM has in lists or objects. */
export function partsOf(key: unknown): unknown[] {
  const isSingle = typeof key !== 'object' || key === null || types.isDate(key) || ArrayBuffer.isView(key);
  return isSingle ? [key] : Object.values(key).flatMap(partsOf);
}

/** The same text for each form of one key. */
export function hashOf(key: unknown): string {
  if (typeof key !== 'object') return `${key as string}`;
  return partsOf(key)
    .map((part) => (typeof part === 'object' ? JSON.stringify(part) : hashOf(part)))
    .join('\0');
}

/** JSON with sorted keys. */
function textOf(value: unknown): string {
  return JSON.stringify(value, (_key, each: unknown) => {
    if (typeof each === 'bigint' || (typeof each === 'number' && !Number.isFinite(each))) return String(each);
    if (typeof each !== 'object' || each === null || Array.isArray(each)) return each;
    return Object.fromEntries(Object.entries(each).sort(([one], [other]) => (one < other ? -1 : 1)));
  });
}

/** A snapshot has JSON as text, and so have some drivers. */
function parsed(value: unknown): unknown {
  try {
    return typeof value === 'string' ? JSON.parse(value) : value;
  } catch {
    return value;
  }
}

/** Whether a column of this type makes `theirs` of `ours`. */
function isStoredAs(type: string, ours: unknown, theirs: unknown, platform: Platform): boolean {
  if (types.isDate(ours) && types.isDate(theirs)) {
    const usual = /^(datetime|timestamp)$/.test(type) ? platform.getDefaultDateTimeLength() : 3;
    const digits = Number(/\((\d)\)/.exec(type)?.[1] ?? usual);
    const unit = 10 ** (3 - Math.min(digits, 3));
    return +theirs % unit === 0 && Math.abs(+ours - +theirs) < unit;
  }
  if (typeof ours === 'object' || typeof theirs === 'object') return false;
  // MySQL has 0 and 1, and a join leaves those in the snapshot.
  if (typeof ours === 'boolean' || typeof theirs === 'boolean') return Boolean(ours) === Boolean(theirs);
  if (type === 'uuid') return hashOf(ours).toLowerCase() === theirs;
  if (/^char(acter)?\(/.test(type)) return hashOf(ours).trimEnd() === hashOf(theirs).trimEnd();
  if (type === 'real') return Math.fround(Number(ours)) === Math.fround(Number(theirs));
  if (!/^(numeric|decimal)/.test(type)) return hashOf(ours) === hashOf(theirs);
  return withoutLastZeros(hashOf(ours)) === withoutLastZeros(hashOf(theirs));
}

/** A loop, because a pattern for the zeros would start again at each one. */
function withoutLastZeros(decimal: string): string {
  if (!/\.\d*$/.test(decimal)) return decimal;
  let end = decimal.length;
  while (decimal[end - 1] === '0') end -= 1;
  return decimal.slice(0, decimal[end - 1] === '.' ? end - 1 : end);
}

/** A type that encrypts with a random IV sends another value each time, so only its converted values can be compared. */
function isSameByType(
  type: Type<unknown, unknown>,
  ours: unknown,
  theirs: unknown,
  platform: Platform,
): boolean {
  // It compares floats. That helps only where the database has rounded our value.
  const scaleOf = (value: unknown): number => hashOf(value).split('.')[1]?.length ?? 0;
  if (type instanceof DecimalType && scaleOf(ours) <= scaleOf(theirs)) return false;
  if (type.compareValues !== undefined) return type.compareValues(ours, theirs);
  if (type instanceof JsonType || typeof ours !== typeof theirs) return false;
  const [one, other] = [ours, theirs].map((value) => type.convertToJSValue(value, platform));
  const sent = (value: unknown): string => textOf(type.convertToDatabaseValue(value, platform));
  if (sent(one) === sent(one)) return sent(one) === sent(other);
  // Objects with only #private fields are always deep-equal.
  return isDeepStrictEqual(one, other) && textOf(one) === textOf(other) && textOf(one) !== '{}';
}
