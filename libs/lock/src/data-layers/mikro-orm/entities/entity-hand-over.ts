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

/** A function that runs the callback `work` as soon as no other locked call is using the given entities. */
export type WhenFree = (entities: readonly object[], work: () => void) => void;

export class HandOver {
  /**
   * The entities that the locked call has deleted, each with an identifier of its row. The identifier is saved early, because a removed
   * orphan loses its primary key in the flush if that key contains the orphan's owner.
   */
  private readonly deleted = new Map<object, unknown>();
  /** The properties that the call has updated, per entity. */
  private readonly updated = new WeakMap<object, Set<string>>();
  /**
   * The entities that the locked method has updated, if its caller has loaded the same rows. After the commit, their values are copied to
   * the caller's entities. They are kept here because the method may clear its identity map.
   */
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

  /** Adds the updates and deletions of a successful nested locked call to those that are recorded for this, the enclosing, call. */
  include(nested: HandOver): void {
    for (const [entity, row] of nested.deleted) this.deleted.set(entity, row);
    for (const entity of [...nested.known, ...nested.entities]) {
      const names = nested.updated.get(entity);
      if (names !== undefined) this.recordUpdate(entity, names);
    }
  }

  /**
   * The entities that the locked method has loaded or inserted, and that the code which called the method doesn't have in its identity map
   * yet. That code gets them after the commit.
   */
  private get entities(): readonly object[] {
    const ofCaller = new Set(entitiesOf(this.caller));
    return [
      ...new Set(
        [...this.known, ...entitiesOf(this.em)].filter((entity) => !ofCaller.has(entity) && !isNew(entity)),
      ),
    ];
  }

  /**
   * A locked method and its caller may each have their own entity instance for the same row. This checks that they have not both changed
   * the same property.
   *
   * @throws {LockConfigurationError} the caller's next flush would overwrite what the method has written.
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
   * Merges the entities that the locked method has loaded or created into the entity manager of the code that has called the method.
   * Entities that the method has deleted are removed from that entity manager.
   *
   * @param gone - the entities of that entity manager whose rows another writer had deleted before the lock was taken
   */
  run(gone: Iterable<object>, whenFree: WhenFree): void {
    const { caller, entities } = this;
    if (entities.length + this.deleted.size === 0) return;
    const unit = caller.getUnitOfWork(false);
    const [ours, theirs] = [byRowKey(entities), byRowKey(this.deleted.size === 0 ? [] : entitiesOf(caller))];
    for (const entity of gone) if (ours.has(rowKeyOf(entity))) unit.getIdentityMap().delete(entity);
    // Lists the entities that the locked call has deleted. An entity is left out if MikroORM manages it again, which means that it was
    // inserted again, or that its deletion was rolled back.
    const deleted = [...this.deleted].filter(([entity]) => !isManaged(entity));
    for (const stack of [unit.getPersistStack(), unit.getRemoveStack()])
      for (const [entity] of deleted) stack.delete(entity);
    // The locked method has deleted rows, so the entities for those rows are dropped from its caller's identity map. An entity is spared if
    // the method has inserted it as a replacement, with the same primary key as a deleted row.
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
        // Copies the values from the locked method's entity (`twin`) into its caller's entity for the same row (`own`). This code may have
        // waited for another locked call that was using `own`. Properties that were stored during that wait are not overwritten, because
        // they may be newer.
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
    // Another writer may have changed the row since `own` was loaded. If so, `own` keeps its old version number. Its next update then fails
    // the optimistic lock, instead of overwriting that writer's change.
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
    // Merges the locked call's collection (`theirs`) into the caller's (`mine`). If `theirs` is only partly loaded, an item that it lacks
    // may still exist, so items are only added, and none is removed.
    const isWhole = theirs.isInitialized() && !isPartial(theirs);
    const kept = String(mine.property.kind) === '1:m' ? mine.getItems(false) : (mine.getSnapshot() ?? []);
    merge.takeItems(mine, isWhole ? items : [...new Set([...kept, ...items])]);
  }
}

/**
 * `twin` and `own` are two entity instances for the same row. This turns `twin` into an alias, whose properties read and write those of
 * `own`.
 */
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
