/** What is used of an ObjectId of MongoDB. The library imports no bson, because an application may have several versions of it. */
interface ObjectId {
  readonly _bsontype?: unknown;
  toHexString(): string;
}

/**
 * The 24 hex digits of an ObjectId, in lower case. Undefined for any other value. That includes JSON that only claims the type, because it
 * has no `toHexString()`.
 */
export function hexOfObjectId(value: unknown): string | undefined {
  if (typeof value !== 'object' || value === null) return undefined;
  const id = value as ObjectId;
  try {
    // Before bson 5, the type is spelled 'ObjectID'.
    if (id._bsontype !== 'ObjectId' && id._bsontype !== 'ObjectID') return undefined;
    // With `cacheHexString`, an ObjectId keeps the case of the text that it was made of.
    const hex = id.toHexString().toLowerCase();
    return /^[0-9a-f]{24}$/.test(hex) ? hex : undefined;
  } catch {
    return undefined;
  }
}
