import type { EntityTarget, ObjectLiteral } from 'typeorm';
import { checkKnownOptions } from '../../../contracts/known-options.js';
import { LockConfigurationError } from '../../../contracts/lock-error.js';
import { fromText } from '../../../contracts/settings.js';
import type { RowMapping } from './mapped-rows.js';

/**
 * How a row is locked. `'pessimistic_write'` is `FOR UPDATE`, which also blocks inserts of rows that refer to this one.
 * `'for_no_key_update'` lets them pass. Only PostgreSQL has it, and uses it for an entity that stands alone in `resources`.
 */
export type RowLockMode = 'pessimistic_write' | 'for_no_key_update';

/** A value of `resources` that chooses the column or the mode: `{ entity: Stock, by: 'sku' }`. */
export interface MappedResource {
  readonly entity: EntityTarget<ObjectLiteral>;
  /**
   * The unique property whose value stands in the key. Lock each entity by one property only, or calls with several keys can deadlock.
   *
   * @defaultValue the primary key
   */
  readonly by?: string;
  /** @defaultValue `'pessimistic_write'` */
  readonly mode?: RowLockMode;
}

const MODES = ['pessimistic_write', 'for_no_key_update'];

/**
 * Reads a value of `resources`.
 *
 * @throws {LockConfigurationError} it has an unknown option or mode.
 */
export function rowMappingOf(
  mapped: EntityTarget<ObjectLiteral> | MappedResource,
  resource: string,
): RowMapping {
  if (!isMappedResource(mapped)) return { entity: mapped };
  const where = `typeormLock: resources.${resource}`;
  checkKnownOptions(where, mapped, { entity: true, by: true, mode: true }, '');
  const { entity, by, mode = 'pessimistic_write' } = fromText<MappedResource>(mapped, { mode: MODES });
  if (!MODES.includes(mode)) {
    throw new LockConfigurationError(
      `${where}: mode must be 'pessimistic_write' or 'for_no_key_update', got ${mode}.`,
    );
  }
  return { entity, property: by, blocksReferences: mode === 'pessimistic_write' };
}

function isMappedResource(mapped: unknown): mapped is MappedResource {
  return typeof mapped === 'object' && mapped !== null && 'entity' in mapped;
}
