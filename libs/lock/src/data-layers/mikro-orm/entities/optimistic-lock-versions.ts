/**
 * Tracks the entity versions that the application has checked with `lockVersion`. A locked call reads its caller's entities again, but
 * leaves a checked version alone, so an update after another writer fails as in `em.transactional()`. The entity's own update gives it a
 * new version, which ends the protection. A rollback brings back the old version and its protection.
 *
 * `em.refresh()` also replaces a checked version, and on MikroORM 7 an ordinary `em.find()` may. Suppose that a request has loaded version
 * 1, and another writer stores version 2 before the call gets its lock:
 * - If the request has checked before the call, the entity stays at version 1, and its next update fails with `OptimisticLockError`.
 * - If the method checks for version 1, the check fails. If the request has changed the entity without a flush, the call fails.
 * - Otherwise the method sees version 2, and its update succeeds. If it only reads the entity, the library restores version 1 afterwards,
 *   so the request's own flush fails, as it would without the lock.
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
 * Records that the row has another version than the one that the application has checked.
 *
 * @param twin - a second object with the row as the locked call has just read it
 */
export function recordNewerVersion(entity: object, twin: object): void {
  const [own, stored] = [hashOf(versionOf(entity)), versionOf(twin)];
  if (own !== hashOf(stored)) checks.get(entity)?.set(own, stored);
}

/**
 * Runs before MikroORM checks a `lockVersion`, and returns a function to run if that check passes. Inside a lock, the check compares with
 * the row's version, even if an earlier check has kept that version out of the entity.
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
 * The versions that the caller has checked, for a call that loads its own objects of those rows. Entities of the global entity manager
 * don't count, because another request may have checked them.
 */
export class CheckedRows {
  private readonly versions = new Map<unknown, string>();

  constructor(entities: readonly object[]) {
    for (const entity of entities)
      if (hasCheckedVersion(entity) && !isGlobal(entity))
        this.versions.set(rowKeyOf(entity), hashOf(versionOf(entity)));
  }

  /** @throws {OptimisticLockError} the call's first update of a row starts from another version than the caller has checked. */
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
