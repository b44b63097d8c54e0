/**
 * Keeps MikroORM's optimistic locking (`lockVersion`) working across a locked call. Before a locked method runs, the library refreshes the
 * entities that were loaded earlier. A refreshed version would hide a conflict, so a version that the application has checked is not
 * refreshed.
 *
 * Suppose that a request has loaded version 1 of an entity, and another writer stores version 2 before the lock is taken:
 * - If the request has already checked the version, the entity stays at version 1. Its next update fails with `OptimisticLockError`.
 * - If the locked method checks for version 1, that check fails.
 * - If the request has changed the entity without a flush, the locked call fails.
 * - Otherwise the method sees version 2, and can update the entity.
 * - If the method only reads the entity, the library restores version 1 afterwards. An update by the request then fails, as it would
 *   without the lock.
 *
 * A check protects the entity only until the entity gets a new version: from its own update, from `em.refresh()`, or on MikroORM 7
 * sometimes from `em.find()`. A rollback brings back the old version, and the protection with it.
 */
import { LockMode, OptimisticLockError, type ChangeSet, type LockOptions } from '@mikro-orm/core';
import { isInsideLock } from '../../../transactions/state/transaction.js';
import { metaOf } from '../private-members.js';
import { isGlobal, rowKeyOf } from './entity-state.js';
import { hashOf } from './column-value-comparison.js';

type Version = number | Date;

/**
 * The versions that the application has checked with `lockVersion`, per entity. Each maps to the newer version that a locked call has since
 * found in the row, if any.
 */
const checks = new WeakMap<object, Map<string, Version | undefined>>();

function versionOf(entity: object): Version {
  return Reflect.get(entity, metaOf(entity).versionProperty);
}

export function hasCheckedVersion(entity: object): boolean {
  return checks.get(entity)?.has(hashOf(versionOf(entity))) === true;
}

/**
 * Remembers a row's current version if the entity has an older one. A locked call doesn't refresh a version that the application has
 * checked with `lockVersion`. So without this record, a later `lockVersion` check would miss the conflict.
 *
 * @param twin - another instance of the entity, which the locked call has just read from the database
 */
export function recordNewerVersion(entity: object, twin: object): void {
  const [own, stored] = [hashOf(versionOf(entity)), versionOf(twin)];
  if (own !== hashOf(stored)) checks.get(entity)?.set(own, stored);
}

/**
 * Runs before MikroORM's optimistic check of a `lockVersion`. Returns a function to call once that check has passed, which records it.
 *
 * A locked call doesn't refresh a version that was checked earlier, so the entity's version may be older than the row's. Inside a lock,
 * `lockVersion` is therefore compared with the row's newer version, if one is known.
 */
export function recordVersionCheck(
  entity: object,
  { lockMode, lockVersion }: LockOptions,
): (() => void) | undefined {
  if (lockMode !== LockMode.OPTIMISTIC || lockVersion === undefined) return undefined;
  const newer = isInsideLock() ? checks.get(entity)?.get(hashOf(versionOf(entity))) : undefined;
  if (newer === lockVersion) Reflect.set(entity, metaOf(entity).versionProperty, newer);
  return () => {
    if (newer !== undefined && newer !== lockVersion)
      throw OptimisticLockError.lockFailedVersionMismatch(entity, lockVersion, newer);
    checks.set(entity, new Map(checks.get(entity)).set(hashOf(lockVersion), undefined));
  };
}

/**
 * Keeps optimistic locking working for a locked method that starts with an empty identity map. Its caller may have checked a row's version
 * with `lockVersion`. If the method loads that row again and updates it, the row must still have that version.
 *
 * Entities of the global entity manager are ignored, because another request may have checked them.
 */
export class CheckedRows {
  private readonly versions = new Map<unknown, string>();

  constructor(entities: readonly object[]) {
    for (const entity of entities)
      if (hasCheckedVersion(entity) && !isGlobal(entity))
        this.versions.set(rowKeyOf(entity), hashOf(versionOf(entity)));
  }

  /**
   * Checks the locked call's first update of each row against the version that its caller has checked with `lockVersion`.
   *
   * @throws {OptimisticLockError} the call has loaded another version of the row.
   */
  check(changeSets: readonly ChangeSet<object>[]): void {
    for (const { type, entity } of this.versions.size === 0 ? [] : changeSets) {
      const checked = type.startsWith('update') ? this.versions.get(rowKeyOf(entity)) : undefined;
      if (checked === undefined || versionOf(entity) === undefined) continue;
      if (checked !== hashOf(versionOf(entity)) && !hasCheckedVersion(entity))
        throw OptimisticLockError.lockFailed(entity);
      this.versions.delete(rowKeyOf(entity));
    }
  }
}
