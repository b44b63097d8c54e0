/** After a locked call, its caller gets the entities that it lacks, and the new values of those that it has. */
import { wrap, type EntityManager } from '@mikro-orm/core';
import type { EntityCopies } from './entity-copies.js';
import {
  changesOf,
  collectionsOf,
  dataOf,
  differences,
  entitiesOf,
  loadedOf,
  markStored,
  pointAt,
  rowOf,
  rowsOf,
  targetOf,
} from './entity-state.js';

/** What a call has flushed. */
export interface Flushed {
  readonly em: EntityManager;
  /** The properties that its own entity manager has written, per entity. */
  readonly written: ReadonlyMap<object, readonly string[]>;
  readonly deleted: readonly object[];
  /** The names of the entity classes that it or a nested call has written. */
  readonly writtenTypes: ReadonlySet<string>;
}

/** @param copies - undefined if the result of the call can hold no entity */
export function handOver(call: Flushed, caller: EntityManager, copies: EntityCopies | undefined): void {
  if (caller.global && !caller.config.get('allowGlobalContext')) return;
  const unit = caller.getUnitOfWork(false);
  const ofCaller = rowsOf(caller);
  const ownOf = (entity: object): object => ofCaller.get(rowOf(entity)) ?? entity;
  // The method may have cleared its identity map after a flush.
  const flushed = [...call.written.keys()].filter((entity) => ownOf(entity) !== entity);
  const all = new Set([...flushed, ...entitiesOf(call.em)]);
  for (const entity of call.deleted) all.delete(entity);
  for (const entity of all) if (ownOf(entity) === entity) unit.merge(entity, new Set([entity]));
  for (const entity of [...all].filter((each) => wrap(each).isInitialized())) {
    for (const { name } of wrap(entity, true).__meta.relations) {
      const target = targetOf(entity, name);
      if (target !== undefined && !wrap(target).isInitialized()) pointAt(entity, name, ownOf(target));
    }
    if (ownOf(entity) === entity) continue;
    update(caller, entity, call.written.get(entity) ?? [], ownOf);
    copies?.add(caller, ownOf(entity), entity);
  }
  // Last, because it also clears the relations that still refer to the entity.
  for (const entity of call.deleted) unit.unsetIdentity(ownOf(entity));
}

/** Gives the caller's object the values of the method's, except those that the caller has changed. */
function update(
  caller: EntityManager,
  copy: object,
  written: readonly string[],
  ownOf: (entity: object) => object,
): void {
  const [own, data] = [ownOf(copy), dataOf(caller, copy)];
  const { __meta: meta, __schema: schema } = wrap(copy, true);
  const isReference = !wrap(own).isInitialized();
  const kept = isReference ? [] : changesOf(caller, own);
  // If a third has written since the caller's read, the old version must make the flush of its changes fail.
  const isOvertaken = kept.length > 0 && changesOf(caller, own, data).some((name) => !written.includes(name));
  if (isReference)
    caller.getEntityFactory().create(meta.class, data, { schema, merge: true, convertCustomTypes: true });
  const changed = [
    ...(isOvertaken ? [] : [meta.versionProperty]),
    ...differences(own, dataOf(caller, own), data),
  ];
  const names = [...loadedOf(copy), ...written].filter(
    (name) => (isReference || changed.includes(name)) && !kept.includes(name),
  );
  for (const name of names) {
    const target = targetOf(copy, name);
    if (target === undefined && targetOf(own, name) === undefined)
      Reflect.set(own, name, Reflect.get(copy, name));
    else pointAt(own, name, target ? ownOf(target) : null);
  }
  markStored(caller, own, names);
}

/**
 * Finds the loaded collections of the caller that the call may have changed. Call it before {@link handOver}.
 *
 * @returns a function that reads them again, with one `populate()` per property.
 */
export function staleCollections({ writtenTypes }: Flushed, caller: EntityManager): () => Promise<void> {
  const owners = new Map<{ readonly name: string }, object[]>();
  for (const collection of writtenTypes.size === 0 ? [] : entitiesOf(caller).flatMap(collectionsOf)) {
    const { owner, property } = collection;
    if (collection.isDirty() || !writtenTypes.has(property.targetMeta?.root.className ?? '')) continue;
    owners.set(property, [...(owners.get(property) ?? []), owner]);
  }
  return async () => {
    for (const [{ name }, entities] of owners)
      await caller.populate(entities, [name as never], { refresh: true });
  };
}
