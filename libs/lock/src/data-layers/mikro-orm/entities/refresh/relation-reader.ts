/** Queries which entities a relation has now, with the condition of the relation's original load (`load-recorder.ts`). */
import { DriverException, type EntityManager, type EntityProperty } from '@mikro-orm/core';
import {
  IS_VERSION_6,
  loaderOf,
  metaOf,
  nameOf,
  schemaOf,
  type Data,
  type Hint,
} from '../../private-members.js';
import { groupBy, isLoaded, targetKeysOf, targetsOf, unloadedPropertiesOf } from '../entity-state.js';
import { copyCondition, isBlank, isRequired, loadRecordOf, type Load } from './load-recorder.js';
import { chunksOf, keyOf, readerOf, twinOf } from './changed-row-finder.js';
import { schemaOfRelation } from './schema-resolver.js';

/** One relation of one entity. */
export interface Relation {
  readonly owner: object;
  readonly property: EntityProperty;
  readonly schema: string | undefined;
  load: Load;
  /**
   * The relation's current targets in the database, as separate entity objects that have little more than their keys. Set by {@link
   * readTargets}.
   */
  twins: readonly object[];
}

/**
 * Describes one relation of an entity, with the options that it was loaded with. A relation that no query has loaded, such as a collection
 * of a newly created entity, gets options without a condition.
 */
export function relationOf(owner: object, property: EntityProperty): Relation {
  return {
    owner,
    property,
    schema: schemaOfRelation(owner, property.name),
    load: loadRecordOf(owner, property.name)?.load ?? PLAIN,
    twins: [],
  };
}

const PLAIN: Load = { hint: { field: '' } };

/** Whether a query has loaded the relation's targets themselves, and not only their keys. */
export function isPopulated({ load }: Relation): boolean {
  return load !== PLAIN && !load.hint.field.endsWith(':ref');
}

/**
 * Whether a relation must be reloaded with a join, because a separate query could find other rows than the original join did. A join treats
 * some conditions differently. In MikroORM 6, a join also leaves out the subclasses of a concrete entity class.
 */
function needsJoin({ load, property }: Relation): boolean {
  const isNarrowed = IS_VERSION_6 && property.targetMeta?.discriminatorValue !== undefined;
  return load.isJoined === true && (load.where !== undefined || isNarrowed);
}

/** Splits relations into groups that one query each can read. */
export function groupsOf(relations: readonly Relation[]): Relation[][] {
  const conditionOf = (relation: Relation): unknown => {
    const { load } = relation;
    const parts = [load.where, load.populateFilter, load.orderBy, load.filters, load.hint.orderBy];
    return parts.every(isBlank) && !needsJoin(relation) ? load.period?.em : load;
  };
  return groupBy(relations, ({ owner }) => metaOf(owner))
    .flatMap((group) =>
      groupBy(group, ({ owner, property, schema }) => `${property.name} ${schemaOf(owner)} ${schema}`),
    )
    .flatMap((group) => groupBy(group, conditionOf))
    .flatMap(chunksOf);
}

/**
 * Queries the current targets of some relations, and stores them in each relation's `twins`.
 *
 * @param group - one of the groups that {@link groupsOf} returns
 */
export async function readTargets(
  em: EntityManager,
  group: readonly Relation[],
  rows: ReadonlyMap<object, Data>,
): Promise<void> {
  const [{ owner: first, property, load, schema = em.schema }] = group;
  const { name, targetMeta } = property;
  const reader = readerOf(em, load.period?.em);
  const keys = [...metaOf(first).primaryKeys, ...targetKeysOf(first), name];
  const owners = group.map(({ owner }) =>
    twinOf(reader, owner, Object.fromEntries(keys.map((key) => [key, rows.get(owner)?.[key]]))),
  );
  // Selects only the keys of the related entities, and their required to-one relations. Those relations are needed for MikroORM's filters:
  // if a filter hides an author, it also hides the books that require that author.
  const columns = (targetMeta?.props ?? []).filter(
    (each) =>
      each.primary ||
      (isRequired(each) && !each.embedded) ||
      each.name === Reflect.get(property, 'targetKey') ||
      (each.name === property.mappedBy && !property.pivotTable),
  );
  const { where, filters, populateFilter, hint } = load;
  const orderBy = hint.orderBy === undefined ? load.orderBy : { [name]: hint.orderBy };
  const options = {
    filters,
    populateFilter,
    orderBy,
    where,
    schema,
  };
  try {
    // Reloads the relation with a join, if it was first loaded with one and a separate query could find other rows. The join skips any
    // owner entity that a filter now hides. For those owners, the `populate()` below loads the relation.
    if (needsJoin(group[0])) {
      const paths = pathsOf([{ ...hint, field: name }]);
      const joined = {
        filters,
        populateFilter,
        populate: paths,
        populateWhere: where,
        populateOrderBy: orderBy,
      };
      await reader.find<object>(nameOf(metaOf(first)), owners, {
        ...copyCondition(joined),
        strategy: 'joined',
        disableIdentityMap: false,
        schema: schemaOf(first) ?? schema,
      } as never);
    }
    const fields = columns.map((each) => `${name}.${each.name}`);
    await loaderOf(reader).populate(
      nameOf(metaOf(first)),
      owners,
      [{ field: name }] as never,
      { ...copyCondition(options), fields, lookup: false, populateWhere: 'all' } as never,
    );
  } catch (error) {
    // If the error doesn't come from the database driver, a MikroORM filter may have thrown because it lacks its arguments. So the relation
    // is read again without filters, and is marked as one whose original query can't be repeated.
    if (error instanceof DriverException || filters === false) throw error;
    for (const relation of group) relation.load = { hint, filters: false, isUnknown: true };
    return readTargets(em, group, rows);
  }
  group.forEach((relation, index) => (relation.twins = targetsOf(owners[index], name).filter(isLoaded)));
}

/**
 * The fewest collection items for which a COUNT query is tried before they are read again. With fewer, the extra round trip may cost more
 * than it saves.
 */
const MIN_ITEMS_TO_COUNT = 100;

/**
 * Checks with a COUNT query whether loaded one-to-many collections still have all their items. If so, a reload can be skipped. A reload
 * costs more, because it creates a temporary entity for each item.
 *
 * @param rowOf - returns an item's current row, or undefined if another writer has changed that row
 */
export async function areComplete(
  em: EntityManager,
  group: readonly Relation[],
  rowOf: (item: object) => Data | undefined,
): Promise<boolean> {
  const [{ property }] = group;
  const { name, kind, mappedBy, targetMeta } = property;
  const items = group.map(({ owner }) => targetsOf(owner, name));
  const all = items.flat();
  if (
    String(kind) !== '1:m' ||
    !targetMeta ||
    all.length < MIN_ITEMS_TO_COUNT ||
    unloadedPropertiesOf(all[0]).length > 0
  )
    return false;
  const keys = group.map(({ owner }) => keyOf(owner));
  if (!items.every((each, index) => each.every((item) => rowOf(item)?.[mappedBy] === keys[index])))
    return false;
  const options = { ctx: em.getTransactionContext<object>(), schema: schemaOf(all[0]) };
  return (
    (await em.getDriver().count(nameOf(targetMeta), { [mappedBy]: { $in: keys } }, options)) === all.length
  );
}

export function pathsOf(hints: readonly Hint[] = []): string[] {
  return hints
    .filter(({ field, filter }) => !(filter && field.endsWith(':ref')))
    .flatMap(({ field, children }) => [field, ...pathsOf(children).map((path) => `${field}.${path}`)]);
}
