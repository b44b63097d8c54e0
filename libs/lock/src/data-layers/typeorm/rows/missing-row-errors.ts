/** The errors for a key that names no row: because the row doesn't exist, or because its column can't hold the key's value. */
import { inspect, types } from 'node:util';
import type { EntityMetadata } from 'typeorm';
import {
  LockConfigurationError,
  LockTargetNotFoundError,
  type LockKeyError,
} from '../../../contracts/lock-error.js';
import { printable, resourceOf, unescapeSegment } from '../../../contracts/keys/lock-key.js';
import { noteMiss } from '../../../contracts/options/no-rollback-for.js';
import { withMissingRow } from '../../../core/call/missing-row-errors.js';
import { isSameColumn } from './column-values.js';
import { type KeyColumn, TRANSFORMED_VALUES, uniqueKeysOf } from './key-columns.js';

/** The option `notFound` of a resource. */
export type NotFound = (values: Readonly<Record<string, string>>) => Error;

interface Resource {
  readonly columns: readonly KeyColumn[];
  readonly reader: { readonly metadata: EntityMetadata };
  readonly notFound?: NotFound | undefined;
}

/** Calls the resource's option `notFound`, and returns the error that it returns or throws. Undefined if there is no such option. */
export function ownErrorOf({ columns, notFound }: Resource, key: string): Error | undefined {
  if (notFound === undefined) return undefined;
  const [resource, ...segments] = key.split(':');
  const values = columns.map(({ property }, at) => [property, unescapeSegment(segments[at])] as const);
  const make = (): unknown => {
    try {
      return notFound(Object.fromEntries(values));
    } catch (thrown) {
      return thrown;
    }
  };
  const error = make();
  if (error instanceof Error || types.isNativeError(error)) return noteMiss(error, make);
  // `notFound` may be an async function by mistake. Its unhandled rejection would end the process.
  if (types.isPromise(error)) error.catch(() => undefined);
  return new LockConfigurationError(
    `typeormLock: resources.${resource}.notFound must return an error, such as new NotFoundException('Book not found.'), but it ` +
      `returned or threw ${inspect(error, { depth: -1, maxStringLength: 40 })}.`,
    { key },
  );
}

export function missingRow(resource: Resource, key: string, error: LockTargetNotFoundError): Error {
  return withMissingRow(error, { ownError: () => ownErrorOf(resource, key) });
}

/**
 * Creates the error for a lock key whose value doesn't fit its column, such as `stock:tea` for an integer id. The call fails as for a
 * missing row, because a client may just have sent a bad id. But the developer may also have forgotten the option `by: 'sku'`, so the error
 * carries a warning for the log.
 */
export function impossibleValue(resource: Resource, key: string, cause: LockKeyError): Error {
  const { name } = resource.reader.metadata;
  const columns = resource.columns.map(({ property }) => `${name}.${property}`).join(' or ');
  const transformer = resource.columns.some(({ metadata }) => metadata.transformer) ? TRANSFORMER : '';
  const advice =
    'If a client has sent a bad id, nothing needs fixing. To find the row by another column, write ' +
    `typeormLock({ resources: { ${resourceOf(key)}: { entity: ${name}, by: '${otherUniqueProperty(resource) ?? '…'}' } } }).${transformer}`;
  const error = new LockTargetNotFoundError(
    `"${key}" can't be locked: there is no such row, because ${columns} can't hold that value. ${advice}`,
    { key, strategy: cause.strategy, cause },
  );
  const warning =
    `got the key "${printable(key)}", whose value ${columns} can't hold, so the call failed as for a missing row. ` +
    `${advice} This is logged once per method.`;
  return withMissingRow(error, { ownError: () => ownErrorOf(resource, key), warning });
}

const TRANSFORMER = ` If the value is valid, the column's transformer may be the cause. ${TRANSFORMED_VALUES}`;

function otherUniqueProperty({ columns, reader }: Resource): string | undefined {
  return uniqueKeysOf(reader.metadata).find(
    (key) => key.length === 1 && !columns.some(({ metadata }) => isSameColumn(metadata, key[0])),
  )?.[0].propertyPath;
}
