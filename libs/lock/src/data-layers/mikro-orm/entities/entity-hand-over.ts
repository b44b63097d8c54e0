/**
 * After a commit, gives the caller the entities that the locked call has loaded or created, as `em.transactional()` does. The caller may
 * already have another object for one of those rows: the call had an identity map of its own, or other code has loaded the row meanwhile.
 * Then the caller's object takes the new values, and the call's object becomes an alias of it, so that a change to either is flushed.
 */
import { wrap, type ChangeSet, type EntityManager, type EntityProperty } from '@mikro-orm/core';
import { LockConfigurationError } from '../../../contracts/lock-error.js';
import { ALIASED_STATE, dropFromIdentityMap, isManaged, metaOf } from '../private-members.js';
import {
  changesOf,
  differences,
  entitiesOf,
  fillCollection,
  isCollection,
  isLoaded,
  isNew,
  isPartial,
  ownerOf,
  setRelationTarget,
  propertiesOf,
  rowKeyOf,
  byRowKey,
  storedValuesOf,
  targetOf,
  versionsOf,
} from './entity-state.js';
import { saveLoadRecords } from './refresh/load-recorder.js';
import { EntityMerger } from './entity-merger.js';

/** Runs work as soon as no other locked call uses these entities. */
export type WhenFree = (entities: readonly object[], work: () => void) => void;

export class HandOver {
  /**
   * The entities that the call has deleted, each with the key of its row. The key is saved, because an orphan whose primary key contains
   * its owner has no key after the flush.
   */
  private readonly deleted = new Map<object, unknown>();
  /** The properties that the call has updated, per entity. */
  private readonly updated = new WeakMap<object, Set<string>>();
  /** The updated entities for whose rows the caller has an object. They are kept here, because the method may clear its identity map. */
  private readonly known = new Set<object>();
  private rows: ReadonlyMap<unknown, object> | undefined;

  constructor(
    private readonly em: EntityManager,
    private readonly caller: EntityManager,
    private readonly isShared: (entity: object) => boolean,
  ) {}

  recordChange({ type, entity, payload }: ChangeSet<object>): void {
    if (type.startsWith('delete')) return void this.deleted.set(entity, rowKeyOf(entity));
    if (!type.startsWith('update')) return;
    const names = Object.keys(payload).map((key) => ownerOf(entity, key));
    this.recordUpdate(entity, names);
  }

  private recordUpdate(entity: object, names: Iterable<string>): void {
    this.updated.set(entity, new Set([...(this.updated.get(entity) ?? []), ...names]));
    if (this.isShared(entity) || (this.rows ??= byRowKey(entitiesOf(this.caller))).has(rowKeyOf(entity)))
      this.known.add(entity);
  }

  /** Takes over the recorded changes of a nested call that has succeeded. */
  include(nested: HandOver): void {
    for (const [entity, row] of nested.deleted) this.deleted.set(entity, row);
    for (const entity of [...nested.known, ...nested.entities]) {
      const names = nested.updated.get(entity);
      if (names !== undefined) this.recordUpdate(entity, names);
    }
  }

  /** The call's stored entities that are not in the caller's identity map. */
  private get entities(): readonly object[] {
    const ofCaller = new Set(entitiesOf(this.caller));
    return [
      ...new Set(
        [...this.known, ...entitiesOf(this.em)].filter((entity) => !ofCaller.has(entity) && !isNew(entity)),
      ),
    ];
  }

  /**
   * Checks that the caller and the call have not changed the same property in two objects of one row.
   *
   * @throws {LockConfigurationError} the caller's next flush would overwrite what the call has written.
   */
  check(): void {
    const updated = [...this.known, ...entitiesOf(this.em)].filter(
      (entity) => this.updated.has(entity) && !this.isShared(entity),
    );
    const rows = byRowKey(updated.length === 0 ? [] : entitiesOf(this.caller));
    for (const entity of updated) {
      const own = rows.get(rowKeyOf(entity)) ?? entity;
      const name =
        own === entity
          ? undefined
          : changesOf(this.em, own).find((each) => this.updated.get(entity)?.has(each));
      if (name === undefined) continue;
      throw new LockConfigurationError(
        `${metaOf(own).className}.${name} has changed in two objects of the same row: that of a locked method, and that of ` +
          'its caller. One change would be lost, so nothing was stored. Make both changes inside the locked method.',
      );
    }
  }

  /**
   * Merges the call's entities into the caller's entity manager, and removes those that the call has deleted.
   *
   * @param gone - the caller's entities whose rows were deleted before the lock
   */
  run(gone: Iterable<object>, whenFree: WhenFree): void {
    const { caller, entities } = this;
    if (entities.length + this.deleted.size === 0) return;
    const unit = caller.getUnitOfWork(false);
    const [ours, theirs] = [byRowKey(entities), byRowKey(this.deleted.size === 0 ? [] : entitiesOf(caller))];
    for (const entity of gone) if (ours.has(rowKeyOf(entity))) unit.getIdentityMap().delete(entity);
    // A deleted entity that is managed again is skipped: it was inserted again, or its deletion was rolled back.
    const deleted = [...this.deleted].filter(([entity]) => !isManaged(entity));
    for (const stack of [unit.getPersistStack(), unit.getRemoveStack()])
      for (const [entity] of deleted) stack.delete(entity);
    // The caller's object for a deleted row stays if the call still manages it. It is then a replacement with the same key, which the call
    // has inserted.
    const stillManaged = new Set(deleted.length === 0 ? [] : entitiesOf(this.em).filter(isManaged));
    const ownDeleted = deleted
      .flatMap(([entity, row]) => theirs.get(entity) ?? theirs.get(row) ?? [])
      .filter((own) => !stillManaged.has(own));
    dropFromIdentityMap(caller, ownDeleted);
    const merge = new EntityMerger(
      caller,
      (item) => unit.getRemoveStack().has(item) || unit.getOrphanRemoveStack().has(item),
    );
    const adopted = merge.adopt(entities);
    const twins = entities.filter((entity) => merge.ownOf(entity) !== entity);
    const before = new Map(twins.map((twin) => [twin, { ...storedValuesOf(merge.ownOf(twin)) }]));
    const join = (): void => {
      for (const entity of twins.length === 0 ? [] : adopted) {
        merge.relate(entity);
        for (const property of propertiesOf(entity)) relateBack(entity, property);
      }
      for (const twin of twins) {
        const own = merge.ownOf(twin);
        // Properties whose stored value has changed since `before` are not overwritten. Another call has used the entity meanwhile, and may
        // have newer values.
        if (isLoaded(twin))
          this.takeValues(
            merge,
            twin,
            differences(caller, own, before.get(twin) ?? {}, storedValuesOf(own)).map((key) =>
              ownerOf(own, key),
            ),
          );
      }
      for (const twin of twins) takeCollections(merge, twin);
      for (const twin of twins) makeAlias(twin, merge.ownOf(twin));
      // The deleted entities are removed last, because `unsetIdentity()` also clears the relations that still refer to them.
      for (const own of ownDeleted) {
        const successor = merge.ownOf(own);
        unit.unsetIdentity(own);
        if (successor !== own) unit.getIdentityMap().store(successor);
      }
    };
    whenFree([...twins.map((twin) => merge.ownOf(twin)), ...ownDeleted], join);
  }

  private takeValues(merge: EntityMerger, twin: object, newer: readonly string[]): void {
    const own = merge.ownOf(twin);
    const updated = this.updated.get(twin);
    const news = merge.newsOf(own, twin).filter(({ name }) => !newer.includes(name));
    const isVersion = ({ name }: EntityProperty): boolean => versionsOf(own).includes(name);
    const isOvertaken = news.some((each) => !isVersion(each) && updated?.has(each.name) !== true);
    // Decides whether the caller's entity keeps its old `version` value, so that the caller's flush fails its optimistic lock if another
    // writer has changed the row.
    const keepsVersion =
      isLoaded(own) && (updated === undefined || (isOvertaken && merge.changesOf(own).length > 0));
    const taken = keepsVersion ? news.filter((each) => !isVersion(each)) : news;
    const targets = taken.map(({ name }) => targetOf(Reflect.get(own, name)));
    merge.takeValues(own, twin, taken);
    taken.forEach((property, index) => relateBack(own, property, targets[index]));
  }
}

/** Updates the inverse side of a relation whose target has changed. `old` is the previous target. */
function relateBack(entity: object, { name, inversedBy, targetMeta }: EntityProperty, old?: object): void {
  const target = targetOf(Reflect.get(entity, name));
  if (!inversedBy || target === old) return;
  const [left, joined] = [old, target].map((each): unknown => each && Reflect.get(each, inversedBy));
  const others = (items: readonly object[] = []): object[] => items.filter((item) => item !== entity);
  if (isCollection(left))
    fillCollection(left, others(left.getItems(false)), others(left.getSnapshot()), left.isDirty());
  if (isCollection(joined)) {
    if (!joined.isInitialized() || isPartial(joined) || joined.contains(entity)) return;
    fillCollection(joined, [...joined, entity], [...others(joined.getSnapshot()), entity], joined.isDirty());
  } else if (target !== undefined && joined !== undefined && targetMeta !== undefined) {
    setRelationTarget(target, targetMeta.properties[inversedBy], entity);
  }
}

function takeCollections(merge: EntityMerger, twin: object): void {
  for (const { name } of metaOf(twin).relations) {
    const [mine, theirs] = [merge.ownOf(twin), twin].map((each): unknown => Reflect.get(each, name));
    if (!isCollection(mine) || !isCollection(theirs)) continue;
    const items = theirs.getItems(false).map((item) => merge.ownOf(item));
    if (!mine.isInitialized() && theirs.isInitialized()) {
      const added = mine.getItems(false);
      mine.hydrate([], false, isPartial(theirs));
      fillCollection(mine, added, [], added.length > 0);
      saveLoadRecords(theirs)(mine);
    }
    if (!mine.isInitialized()) continue;
    // If the call's collection is not fully loaded, it shows only which items to add. The caller's collection then keeps its other items.
    const isWhole = theirs.isInitialized() && !isPartial(theirs);
    const kept = String(mine.property.kind) === '1:m' ? mine.getItems(false) : (mine.getSnapshot() ?? []);
    merge.takeItems(mine, isWhole ? items : [...new Set([...kept, ...items])]);
  }
}

/** Makes `twin`, a second object of the same row, an alias of `own`: reads and writes of its properties go to `own` from now on. */
function makeAlias(twin: object, own: object): void {
  const forward = (from: object, to: object, name: string, enumerable: boolean): boolean =>
    Reflect.defineProperty(from, name, {
      get: (): unknown => Reflect.get(to, name),
      set: (value: unknown) => void Reflect.set(to, name, value),
      enumerable,
      configurable: true,
    });
  for (const { name } of propertiesOf(own)) forward(twin, own, name, Reflect.get(own, name) !== undefined);
  for (const name of ALIASED_STATE) forward(wrap(twin, true), wrap(own, true), name, true);
}
