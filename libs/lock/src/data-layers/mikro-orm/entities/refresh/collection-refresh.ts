/**
 * Refreshes loaded collections. A collection gets the rows that the condition of its original load finds now, and loses the rows that
 * another writer has removed.
 */
import { wrap, type Collection, type EntityManager } from '@mikro-orm/core';
import { isManaged, metaOf, nameOf, schemaOf } from '../../private-members.js';
import {
  collectionsOf,
  fillCollection,
  flushed,
  isNew,
  rowKeyOf,
  targetOf,
  unloadedPropertiesOf,
} from '../entity-state.js';
import type { EntityMerger } from '../entity-merger.js';
import type { AddedTargets } from './added-targets-loader.js';
import { loadRecordOf } from './load-recorder.js';
import { areComplete, groupsOf, readTargets, relationOf, type Relation } from './relation-reader.js';
import type { ChangedRowFinder } from './changed-row-finder.js';

export class CollectionRefresh {
  /** For each loaded collection, whether the caller loaded only some of its items, as with `populateWhere` or a limit. */
  readonly isChosen = new Map<Collection<object>, boolean>();
  /** The collections that may lack items added by another writer, because the query that loaded them can't be repeated. */
  readonly incomplete = new Set<Collection<object>>();
  readonly gains: AddedTargets[] = [];

  /**
   * Creates the object that brings the loaded collections of `em` up to date for one locked call.
   *
   * @param hasChanged - tells whether another writer has changed or deleted the row of a collection's item
   */
  constructor(
    private readonly em: EntityManager,
    private readonly merge: EntityMerger,
    private readonly hasChanged: (item: object) => boolean,
    private readonly quietly: <T>(work: () => T) => T,
  ) {}

  async refresh(rows: ChangedRowFinder): Promise<void> {
    const { em, quietly } = this;
    const collections = quietly(() => [...rows.found.keys()].flatMap(collectionsOf));
    for (const collection of collections) this.isChosen.set(collection, false);
    for (const group of groupsOf(collections.map(({ owner, property }) => relationOf(owner, property)))) {
      if (await areComplete(em, group, (item) => (this.hasChanged(item) ? undefined : rows.found.get(item))))
        continue;
      await readTargets(em, group, rows.found);
      const unmatched = await this.unmatchedOf(group, rows);
      quietly(() => group.forEach((relation, index) => this.takeItems(relation, unmatched[index])));
    }
  }

  /**
   * Returns, for each reloaded collection, the items that must stay although they don't match the collection's condition. For example, this
   * request has itself added an unpaid order to a collection that was loaded with only paid orders. Such an item stays as long as the
   * database still has it in the relation.
   */
  private async unmatchedOf(
    group: readonly Relation[],
    rows: ChangedRowFinder,
  ): Promise<readonly (readonly object[])[]> {
    const [{ property }] = group;
    const unmatched = this.quietly(() =>
      group.map(({ owner, twins, load }) => {
        const [now, atLoad] = [
          new Set(twins.map(rowKeyOf)),
          new Set(loadRecordOf(owner, property.name)?.found),
        ];
        const collection = Reflect.get(owner, property.name) as Collection<object>;
        // Handles an item that the reloaded collection no longer has, although the item's loaded columns are unchanged. Another writer may
        // have changed an unloaded column, or another row that the collection's condition refers to. This function assumes such a change if
        // the first load found the item, and this request hasn't flushed the item since.
        const isChangedUnseen = (item: object): boolean =>
          atLoad.has(item) &&
          !flushed.has(item) &&
          (load.where !== undefined || unloadedPropertiesOf(item).length > 0);
        return [...knownItemsOf(collection)].filter(
          (item) =>
            !now.has(rowKeyOf(item)) && isManaged(item) && !this.hasChanged(item) && !isChangedUnseen(item),
        );
      }),
    );
    const load = { hint: { field: property.name }, filters: false };
    const whole = group.map((relation) => ({ ...relation, load }));
    const pointsAt = (owner: object, item: object): boolean =>
      rows.found.has(item) && targetOf(Reflect.get(item, property.mappedBy)) === owner;
    if (group.every(({ owner }, index) => unmatched[index].every((item) => pointsAt(owner, item))))
      return unmatched;
    await readTargets(this.em, whole, rows.found);
    const linked = whole.map(({ twins }) => new Set(twins.map(rowKeyOf)));
    return unmatched.map((items, index) => items.filter((item) => linked[index].has(rowKeyOf(item))));
  }

  private takeItems(relation: Relation, unmatched: readonly object[]): void {
    const { owner, property, load, twins } = relation;
    const collection = Reflect.get(owner, property.name) as Collection<object>;
    const known = knownItemsOf(collection);
    const { limit = Infinity, offset = 0 } = load.hint;
    const mayGain = load.isUnknown !== true && limit === Infinity && offset === 0;
    const found = twins.map((twin) => this.merge.ownOf(twin));
    const lacksItems = found.slice(offset, offset + limit).some((item) => !known.has(item));
    this.isChosen.set(collection, !mayGain || load.where !== undefined);
    // A collection has no snapshot if the application has called `set()` on it without loading it. Such a collection needs no refresh,
    // because the next flush replaces all stored items anyway.
    if (collection.getSnapshot() === undefined) return;
    if (lacksItems && !mayGain) this.incomplete.add(collection);
    const stored = mayGain
      ? found.map((item, index) => (item === twins[index] ? this.referenceTo(item) : item))
      : found.filter((item) => known.has(item));
    const targets = stored.filter((item) => !known.has(item));
    const isOrdered =
      (load.orderBy ??
        load.hint.orderBy ??
        property.orderBy ??
        Reflect.get(property.targetMeta ?? {}, 'orderBy')) !== undefined || property.fixedOrder === true;
    const mayMove =
      isOrdered &&
      (targets.length > 0 ||
        (property.fixedOrder === true && mayGain && load.filters !== false && !collection.isDirty()) ||
        stored.some((item) => this.hasChanged(item)));
    if (
      targets.length === 0 &&
      !mayMove &&
      !collection.isDirty() &&
      stored.length + unmatched.length === known.size
    )
      return;
    if (targets.length > 0)
      this.gains.push({ relation, targets, model: [...known].find((item) => !isNew(item)) });
    this.merge.takeItems(collection, [...stored, ...unmatched], mayMove);
  }

  /**
   * Protects the loaded collections from a side effect of the next queries. MikroORM adds each entity that it loads to the inverse
   * collections, even to one whose condition excludes the entity.
   *
   * This saves the collections' items, and returns a function that removes such additions. Items that parallel code has added stay.
   */
  save(): (merge: EntityMerger) => void {
    const saved = [...this.isChosen.keys()].map((collection) => ({
      collection,
      items: new Set(collection.getItems(false)),
      snapshot: [...(collection.getSnapshot() ?? [])],
      isDirty: collection.isDirty(),
    }));
    return (merge) => {
      for (const { collection, items, snapshot, isDirty } of saved) {
        const isAsSaved = (): boolean =>
          collection.getItems(false).length === items.size &&
          collection.getItems(false).every((item) => items.has(item));
        if (isAsSaved()) continue;
        merge.takeItems(collection, String(collection.property.kind) === '1:m' ? [...items] : snapshot);
        if (isAsSaved()) fillCollection(collection, [...items], snapshot, isDirty);
      }
    };
  }

  private referenceTo(twin: object): object {
    return this.em.getReference<object>(nameOf(metaOf(twin)), wrap(twin, true).getPrimaryKey() as never, {
      schema: schemaOf(twin),
    });
  }
}

/**
 * Returns a collection's items, plus the items that were removed but not flushed yet. Those come from the collection's snapshot. They are
 * left out for one-to-many, where MikroORM doesn't keep the snapshot up to date.
 */
function knownItemsOf(collection: Collection<object>): ReadonlySet<object> {
  const removed = String(collection.property.kind) === '1:m' ? [] : (collection.getSnapshot() ?? []);
  return new Set([...collection.getItems(false), ...removed]);
}
