import { wrap, type EntityManager, type FlushEventArgs } from '@mikro-orm/core';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import {
  changesOf,
  collectionsOf,
  dataOf,
  differences,
  entitiesOf,
  markStored,
  type Data,
} from './entity-state.js';

/** The object that a locked method has had for a row, where its caller has another. */
interface Copy {
  readonly copy: object;
  /** Its values when the two last agreed. */
  agreed: Data;
}

/** A subscriber that makes the flush of a caller store what it changes in the copies that locked methods have returned. */
export class EntityCopies {
  /** By the caller's object. Undefined until there is one, so that other flushes pay nothing. */
  private copies: WeakMap<object, Copy[]> | undefined;

  /** An entity, its copies, and theirs. */
  withCopies(own: object): readonly object[] {
    return [own, ...(this.copies?.get(own) ?? []).flatMap(({ copy }) => this.withCopies(copy))];
  }

  add(em: EntityManager, own: object, copy: object): void {
    // What it loads later then belongs to the caller.
    wrap(copy, true).__em = em;
    this.copies ??= new WeakMap();
    this.copies.set(own, [...(this.copies.get(own) ?? []), { copy, agreed: dataOf(em, copy) }]);
  }

  beforeFlush({ em }: FlushEventArgs): void {
    if (this.copies !== undefined) for (const own of entitiesOf(em)) this.takeChanges(em, own);
  }

  private takeChanges(em: EntityManager, own: object): void {
    for (const pair of this.copies?.get(own) ?? []) {
      const { copy, agreed } = pair;
      this.takeChanges(em, copy);
      if (collectionsOf(copy).some((collection) => collection.isDirty())) em.persist(copy);
      const changes = changesOf(em, copy);
      if (changes.length === 0) continue;
      // The two may share the object of a JSON column, which has then changed once.
      const apart = changes.filter((name) => !isShared(Reflect.get(own, name), Reflect.get(copy, name)));
      refuseClash(own, apart, differences(own, agreed, dataOf(em, own)));
      for (const name of apart) Reflect.set(own, name, Reflect.get(copy, name));
      markStored(em, copy, changes);
      pair.agreed = dataOf(em, copy);
    }
  }
}

function isShared(one: unknown, other: unknown): boolean {
  return typeof one === 'object' && one === other;
}

/** @throws {LockConfigurationError} a property has changed in both objects of a row, so one change would be lost. */
export function refuseClash(entity: object, ofOne: readonly string[], ofOther: readonly string[]): void {
  const name = ofOne.find((each) => ofOther.includes(each));
  if (name === undefined) return;
  throw new LockConfigurationError(
    `${entity.constructor.name}.${name} has changed in two objects of the same row: that of a locked method, and that of its caller. ` +
      'One change would be lost. Pass the id, and read the entity where you change it.',
  );
}
