/**
 * The caller may have loaded entities before the lock. Once the fencing token is written, this updates those entities with what other
 * writers have stored since. **An object whose row is unchanged is left alone.**
 *
 * 1. Read the rows, and compare them by value (`changed-row-finder.ts`).
 * 2. Set the properties that differ. Changes that are not flushed yet stay, which MikroORM's `refresh()` would discard.
 * 3. Give each loaded collection the items that its condition finds now (`collection-refresh.ts`).
 * 4. Load the entities that are new in a relation (`added-targets-loader.ts`), and run `onLoad` for the rows that have changed.
 *
 * If the method relies on a value that can't be brought up to date, it gets an error (`outdated-value-guard.ts`).
 */
import { EventType, Utils, type EntityManager, type EntityProperty } from '@mikro-orm/core';
import { loadedNamesOf, metaOf } from '../../private-members.js';
import { hasCheckedVersion, recordNewerVersion } from '../optimistic-lock-versions.js';
import {
  changedKeysOf,
  isLoaded,
  isNew,
  ownerOf,
  propertiesOf,
  storedValuesOf,
  targetOf,
  targetsOf,
  versionsOf,
  writeProperty,
} from '../entity-state.js';
import { loadAddedTargets, type AddedTargets } from './added-targets-loader.js';
import { CollectionRefresh } from './collection-refresh.js';
import { loadRecordOf } from './load-recorder.js';
import { EntityMerger } from '../entity-merger.js';
import { recordReplaced, OutdatedValues } from './outdated-value-guard.js';
import { groupsOf, readTargets, relationOf, type Relation } from './relation-reader.js';
import { ChangedRowFinder, type ChangedRow } from './changed-row-finder.js';
import { SavedProperty } from '../entity-snapshot.js';

export class EntityRefresh {
  /** The entities whose rows were deleted. */
  readonly gone = new Set<object>();
  /** The entities whose rows another writer has changed, each with the properties that the refresh has updated. */
  readonly overtaken = new Map<object, readonly SavedProperty[]>();
  readonly outdated: OutdatedValues;
  readonly items: CollectionRefresh;
  /** The entities that no longer pass MikroORM's active filters, for example because another writer has soft-deleted their rows. */
  private hidden: readonly object[] = [];
  /**
   * The properties that have their refreshed value only while the locked method runs, such as an entity's version. Each pair holds a
   * property before and after the refresh, so that `end()` can restore the old value.
   */
  private readonly lent: (readonly [SavedProperty, SavedProperty])[] = [];
  private readonly gains: AddedTargets[] = [];
  private readonly merge: EntityMerger;

  /**
   * Creates the object that updates the entities which were loaded before a lock, so that the locked method sees current data.
   *
   * @param em - the locked method's entity manager, which has those entities
   * @param quietly - runs work with change tracking off, so that the refresh's changes to entities aren't mistaken for the application's
   */
  constructor(
    private readonly em: EntityManager,
    private readonly isRemoved: (entity: object) => boolean,
    private readonly quietly: <T>(work: () => T) => T,
  ) {
    this.outdated = new OutdatedValues(em);
    this.merge = new EntityMerger(em, isRemoved);
    this.items = new CollectionRefresh(
      em,
      this.merge,
      (item) => this.gone.has(item) || this.overtaken.has(item),
      quietly,
    );
  }

  async run(all: readonly object[]): Promise<void> {
    const { em, quietly } = this;
    const entities = all.filter((entity) => isLoaded(entity) && !isNew(entity));
    const rows = quietly(() => new ChangedRowFinder(em, entities));
    await rows.read();
    for (const entity of entities) if (!rows.found.has(entity)) quietly(() => this.forget(entity));
    const changes = await this.withoutFiltered(
      quietly(() => rows.changes()),
      rows,
    );
    quietly(() => changes.forEach((change) => this.takeRow(change)));
    if (changes.length > 0) await this.emptyHidden(rows);

    await this.items.refresh(rows);
    const gains = [...this.gains, ...this.items.gains];
    if (gains.length > 0) {
      const dropAdded = quietly(() => this.items.save());
      await loadAddedTargets(em, gains);
      quietly(() => dropAdded(new EntityMerger(em, this.isRemoved)));
    }
    this.hidden = await rows.hiddenOf([...this.overtaken.keys()]);
    // Marks the primary key of each filtered-out entity as not loaded. A `findOne()` by id then skips the identity map and queries the
    // database, which applies the filters.
    for (const entity of this.hidden) loadedNamesOf(entity).delete(metaOf(entity).primaryKeys[0]);
    for (const [entity, taken] of this.overtaken) await this.runOnLoad(entity, taken);
  }

  private async runOnLoad(entity: object, taken: readonly SavedProperty[]): Promise<void> {
    const { em, quietly } = this;
    if (!em.getEventManager().hasListeners(EventType.onLoad, metaOf(entity))) return;
    // The refreshed entity's `onLoad` hooks run again below. If they change a property that was not refreshed, that change is undone.
    // Otherwise a hook that decrypts a property, for example, would decrypt it twice.
    const isOld = (each: EntityProperty): boolean =>
      each.persist !== false &&
      !each.mappedBy &&
      !each.pivotTable &&
      !taken.some(({ property }) => property === each);
    const old = propertiesOf(entity)
      .filter(isOld)
      .map((each) => new SavedProperty(entity, each));
    await em.getEventManager().dispatchEvent(EventType.onLoad, { entity, meta: metaOf(entity), em });
    for (const each of old)
      if (!each.isEmpty && each.hasChanged && !each.wasSynced) quietly(() => each.restore());
  }

  /**
   * Sets an optional to-one relation to null if the filters of its original query now hide the target, as after another writer's soft
   * delete.
   */
  private async emptyHidden(rows: ChangedRowFinder): Promise<void> {
    const relations: Relation[] = [];
    for (const entity of rows.found.keys()) {
      for (const property of metaOf(entity).relations) {
        const record = property.nullable === true ? loadRecordOf(entity, property.name) : undefined;
        const target =
          record?.load.hint.filter === true ? targetOf(Reflect.get(entity, property.name)) : undefined;
        if (target && this.overtaken.has(target) && record?.found?.[0] === target)
          relations.push(relationOf(entity, property));
      }
    }
    for (const group of groupsOf(relations)) {
      const [{ property, load }] = group;
      const targets = group.map(({ owner }) => targetsOf(owner, property.name));
      const hidden = new Set(
        await rows.hiddenOf([...new Set(targets.flat())], load.filters, load.period?.em),
      );
      for (const { owner } of group.filter((_, index) => hidden.has(targets[index][0])))
        this.quietly(() => setEmpty(owner, property));
    }
  }

  /**
   * Removes an entity whose row was deleted from the identity map. A query for it then finds nothing, and a flush throws if the method has
   * changed it.
   */
  private forget(entity: object): void {
    const unit = this.em.getUnitOfWork(false);
    unit.getIdentityMap().delete(entity);
    unit.getPersistStack().delete(entity);
    this.gone.add(entity);
    this.outdated.freeze(entity, 'deleted');
  }

  /**
   * Corrects the list of changed rows for MikroORM's filters, such as a soft delete.
   *
   * If a filter hides a relation's target, MikroORM loads the relation as null, although the row has a foreign key. So for a hidden target,
   * a relation that is already empty is not treated as changed. A relation that had a target becomes null, if it is nullable.
   */
  private async withoutFiltered(
    changes: readonly ChangedRow[],
    rows: ChangedRowFinder,
  ): Promise<readonly ChangedRow[]> {
    const byEntity = new Map(changes.map((change) => [change.entity, change]));
    const relations = changes.flatMap(({ entity, columns, twin }) =>
      columns
        .filter(({ name }) => loadRecordOf(entity, name) && targetOf(Reflect.get(twin, name)))
        .map((column) => relationOf(entity, column)),
    );
    for (const group of groupsOf(relations)) await readTargets(this.em, group, rows.found);
    for (const { owner, property } of relations.filter(({ twins }) => twins.length === 0)) {
      const change = byEntity.get(owner) as ChangedRow;
      if (targetsOf(owner, property.name).length === 0) {
        byEntity.set(owner, { ...change, columns: change.columns.filter((each) => each !== property) });
      } else if (property.nullable === true) {
        setEmpty(change.twin, property);
      }
    }
    return [...byEntity.values()].filter(({ columns }) => columns.length > 0);
  }

  private takeRow({ entity, columns, twin }: ChangedRow): void {
    const { merge } = this;
    const pending = changedKeysOf(this.em, entity);
    const clashes = columns.map(({ name }) => name).filter((key) => pending.includes(key));
    const names = columns
      .filter(({ name }) => !clashes.includes(name))
      .map(({ name }) => ownerOf(entity, name));
    const isVersion = (name: string): boolean => versionsOf(entity).includes(name);
    // Another writer has changed the row. If the entity has unflushed changes, it keeps its old version number, so that flushing them fails
    // the optimistic lock instead of overwriting the other writer.
    const keepsVersion = merge.changesOf(entity).length > 0;
    const checked = hasCheckedVersion(entity) ? metaOf(entity).versionProperty : undefined;
    if (checked !== undefined) recordNewerVersion(entity, twin);
    const taken: SavedProperty[] = [];
    for (const property of propertiesOf(entity)) {
      const { name } = property;
      if (!names.includes(name) || name === checked || (keepsVersion && isVersion(name))) continue;
      const [before, [model]] = [new SavedProperty(entity, property), targetsOf(entity, name)];
      const inside = relationsInside(entity, property).flatMap((each) =>
        targetsOf(each.owner, each.property.name)
          .filter(isLoaded)
          .map((target) => [each.property, target] as const),
      );
      merge.adopt(targetsOf(twin, name));
      merge.takeValues(entity, twin, [property]);
      const [after, load] = [new SavedProperty(entity, property), loadRecordOf(entity, name)?.load];
      taken.push(after);
      for (const relation of relationsInside(entity, property)) {
        const loaded = new Map(inside).get(relation.property);
        if (loaded)
          this.gains.push({
            relation,
            targets: targetsOf(relation.owner, relation.property.name),
            model: loaded,
          });
      }
      recordReplaced(before);
      // Some refreshed values are only for the locked method, and get their old value back afterwards. `lent` collects them:
      // - The version, because a newer version would hide a conflict from the application's optimistic lock.
      // - A relation that was empty, if its original query can't be repeated. That query's condition may have left it empty on purpose.
      if (isVersion(name) || (load?.isUnknown === true && model === undefined))
        this.lent.push([before, after]);
      else if (load !== undefined || (model !== undefined && isLoaded(model)))
        this.gains.push({ relation: relationOf(entity, property), targets: targetsOf(entity, name), model });
    }
    this.overtaken.set(entity, taken);
    if (clashes.length > 0) this.outdated.freeze(entity, 'unflushed', clashes);
  }

  /**
   * Runs after the commit. Some properties, such as the version, were refreshed only for the locked method, and now get their old values
   * back. A property keeps its new value if the method has written it, or has checked it with `lockVersion`.
   */
  end(): void {
    const isChecked = ({ entity, property }: SavedProperty): boolean =>
      property.version === true && hasCheckedVersion(entity);
    for (const [before, after] of this.lent) if (!after.hasChanged && !isChecked(after)) before.restore();
    for (const entity of this.hidden) loadedNamesOf(entity).add(metaOf(entity).primaryKeys[0]);
  }
}

/**
 * Sets a relation to null in both the entity and its snapshot, as MikroORM does for a filtered target. So the next flush leaves the foreign
 * key in the row.
 */
function setEmpty(entity: object, property: EntityProperty): void {
  writeProperty(entity, property, null);
  storedValuesOf(entity)[property.name] = null;
}

/** Returns the to-one relations inside the embeddables that a property holds. */
function relationsInside(owner: object, { name, embeddable }: EntityProperty): Relation[] {
  const parts = Utils.asArray<object>(
    (embeddable && (Reflect.get(owner, name) as object | null)) ?? [],
  ).filter((each) => each && metaOf(each));
  return parts.flatMap((part) =>
    propertiesOf(part).flatMap((each) =>
      targetOf(Reflect.get(part, each.name)) ? relationOf(part, each) : relationsInside(part, each),
    ),
  );
}
