import type { EntityManager, FlushEventArgs } from '@mikro-orm/core';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { changesOf, collectionsOf, dataOf, differences, markStored, type Data } from './entity-state.js';

/** The object that a locked method has had for a row, where its caller has another. */
export interface Copy {
  readonly copy: object;
  readonly own: object;
  /** Its values when the two last agreed. */
  agreed: Data;
}

/** A subscriber that makes the flush of a caller store what it changes in the copies that locked methods have returned. */
export class EntityCopies {
  private readonly copies = new WeakMap<EntityManager, Copy[]>();

  of(em: EntityManager): readonly Copy[] {
    return this.copies.get(em) ?? [];
  }

  add(em: EntityManager, copies: readonly Copy[]): void {
    if (copies.length > 0) this.copies.set(em, [...this.of(em), ...copies]);
  }

  beforeFlush({ em }: FlushEventArgs): void {
    for (const pair of this.of(em)) {
      const { copy, own, agreed } = pair;
      const changes = changesOf(em, copy);
      if (changes.length > 0) {
        refuseClash(own, changes, differences(own, agreed, dataOf(em, own)));
        for (const name of changes) Reflect.set(own, name, Reflect.get(copy, name));
        markStored(em, copy, changes);
        pair.agreed = dataOf(em, copy);
      }
      if (collectionsOf(copy).some((collection) => collection.isDirty())) em.persist(copy);
    }
  }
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
