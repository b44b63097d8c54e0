/**
 * Guards the values that could not be brought up to date after the lock was taken, such as an entity whose row was deleted. Code that
 * relies on such a value gets an error, because it would otherwise lose a write silently.
 */
import type { Collection, EntityManager } from '@mikro-orm/core';
import { LockConfigurationError } from '../../../../contracts/lock-error.js';
import { metaOf, type Data } from '../../private-members.js';
import { guardReads } from '../property-use-tracker.js';
import { dataOf, differences, ownerOf } from '../entity-state.js';
import { loadRecordOf } from './load-recorder.js';
import type { SavedProperty } from '../entity-snapshot.js';

/** The texts of the errors about outdated values. In a message, each follows a property's name, such as `Order.total`. */
const REASONS = {
  deleted:
    'was changed by the locked method, but that row was deleted before the lock, so nothing was stored. Read the entity by its id ' +
    'inside the method, and handle a missing one.',
  unflushed:
    'was changed before the lock without a flush, by another writer, and by the locked method. An update would be lost, so nothing ' +
    'was stored. Make the first change inside the locked method, too.',
  readBeside:
    'was changed by the locked method after a parallel query of the request had given it another value, which may be older. Nothing ' +
    'was stored. Await one after the other.',
  replaced:
    "got a new object in a locked call, because another writer had changed it. A change to the old object can't be stored, so the " +
    'flush was refused. Pass the entity, and read that property inside the locked method or after it.',
  otherClass:
    "has changed in the row of a loaded entity, and an object can't change its class, so the method did not run. Call em.clear() " +
    'or use a new request context, and read the entity again.',
  incomplete:
    "lacks rows that the database has. Another writer may have added them, but the collection's limit, raw SQL or query builder " +
    "can't be repeated. Load it inside the locked method, for example with init({ where }), or pass its items as an array.",
} as const;

type Reason = keyof typeof REASONS;

export function outdatedValueError(entity: object, name: string, reason: Reason): Error {
  return new LockConfigurationError(`${metaOf(entity).className}.${name} ${REASONS[reason]}`);
}

/** Tracks the entity values that one locked call could not bring up to date. The locked method must not change them. */
export class OutdatedValues {
  /**
   * The outdated entities that the locked method must not change. `keys`, if present, limits that to some properties. `data` has the
   * entity's values as of the last flush, so that a change can be detected.
   */
  private readonly frozen: { entity: object; reason: Reason; keys?: readonly string[]; data: Data }[] = [];

  constructor(private readonly em: EntityManager) {}

  /**
   * Marks an entity as outdated, so that {@link check} throws if the locked method changes the entity.
   *
   * @param keys - the properties that must not change. By default, that is all of them.
   */
  freeze(entity: object, reason: Reason, keys?: readonly string[]): void {
    this.frozen.push({ entity, reason, keys, data: dataOf(this.em, entity) });
  }

  /**
   * Checks that the locked method has not changed any value that {@link freeze} has marked as outdated.
   *
   * @throws {LockConfigurationError} the method has changed such a value.
   */
  check(): void {
    for (const { entity, reason, keys, data } of this.frozen) {
      const key = differences(this.em, entity, data, dataOf(this.em, entity)).find(
        (each) => keys?.includes(each) ?? true,
      );
      if (key !== undefined) throw outdatedValueError(entity, ownerOf(entity, key), reason);
    }
  }

  /**
   * Saves the current values of the outdated entities, so that {@link check} reports only later changes. Otherwise the locked method would
   * be blamed for changes that a flush or parallel code has made.
   *
   * @param only - the one property to accept. By default, all are accepted.
   */
  accept(only?: SavedProperty): void {
    for (const frozen of this.frozen) {
      const isMeant = !only || (only.entity === frozen.entity && frozen.keys?.includes(only.property.name));
      if (isMeant) frozen.data = dataOf(this.em, frozen.entity);
    }
  }
}

/**
 * Guards collections that could not be refreshed, and so may lack items. If the locked method reads one without loading it again, the read
 * throws. Returns the functions that remove the guards.
 */
export function guardIncomplete(
  collections: Iterable<Collection<object>>,
  isMethod: () => boolean,
): (() => void)[] {
  return [...collections].map((collection) => {
    const {
      owner,
      property: { name },
    } = collection;
    const record = loadRecordOf(owner, name);
    return guardReads(collection, () => {
      if (isMethod() && loadRecordOf(owner, name) === record)
        throw outdatedValueError(owner, name, 'incomplete');
    });
  });
}

/**
 * When a locked call refreshes an entity, it may replace an object value, such as JSON, with a newer one from the database. This map keeps
 * the old objects of each entity. The application may still refer to one, and a change to it would never be stored.
 */
const replaced = new WeakMap<object, readonly SavedProperty[]>();
/** Whether any object value has ever been replaced. While this is false, flushes skip the loop in {@link checkReplaced}. */
let hasReplaced = false;

export function recordReplaced(before: SavedProperty): void {
  if (!before.isReplacedObject) return;
  replaced.set(before.entity, [...(replaced.get(before.entity) ?? []), before]);
  hasReplaced = true;
}

/**
 * Stops guarding an entity's old object values, such as JSON, once a rollback has put them back into the entity. They were guarded against
 * changes because a locked call had replaced them with newer ones.
 */
export function forgetRestored(entity: object): void {
  const left = replaced.get(entity)?.filter((each) => each.isReplacedObject);
  if (left !== undefined) replaced.set(entity, left);
}

/**
 * Checks before a flush that no code has changed an old object value, such as JSON, which a locked call has replaced in its entity.
 *
 * @throws {LockConfigurationError} such an object was changed. The flush would not store that change.
 */
export function checkReplaced(entities: Iterable<object>): void {
  for (const entity of hasReplaced ? entities : []) {
    const changed = replaced.get(entity)?.find((each) => each.hasChangedInside);
    if (changed === undefined) continue;
    changed.restoreInside();
    throw outdatedValueError(entity, changed.property.name, 'replaced');
  }
}
