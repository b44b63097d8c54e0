/**
 * Loads the entities that another writer has added to a relation of the caller's entities. It loads the same columns and relations that the
 * caller's original query requested, and runs hooks and subscribers.
 */
import { FlushMode, wrap, type EntityManager, type EntityProperty } from '@mikro-orm/core';
import {
  loadedNamesOf,
  metaOf,
  nameOf,
  schemaOf,
  tableOf,
  type Data,
  type Hint,
} from '../../private-members.js';
import {
  columnsOf,
  groupBy,
  isLoaded,
  propertyOf,
  unloadedPropertiesOf,
  writeProperty,
} from '../entity-state.js';
import {
  requestedColumnsOf,
  columnsBelow,
  copyCondition,
  loadRecordOf,
  type Columns,
  type LoadOptions,
} from './load-recorder.js';
import { isPopulated, pathsOf, type Relation } from './relation-reader.js';
import { chunksOf } from './changed-row-finder.js';

/** The entities that another writer has added to one relation. */
export interface AddedTargets {
  readonly relation: Relation;
  readonly targets: readonly object[];
  /** An example from the relation's earlier entities. The added entities are loaded with the same columns and relations as this one. */
  readonly model: object | undefined;
}

export async function loadAddedTargets(em: EntityManager, gains: readonly AddedTargets[]): Promise<void> {
  const groups = groupBy(gains, sourceOf)
    .flatMap((group) => groupBy(group, ({ relation }) => relation.property))
    .flatMap((group) => groupBy(group, ({ relation }) => relation.schema));
  for (const group of groups) {
    const [{ relation }] = group;
    const model = group.map((gain) => gain.model).find((each) => each && isLoaded(each));
    if (model === undefined && relation.load.hint.field.endsWith(':ref')) continue;
    const columns = chosenColumnsOf(group[0], model);
    const all = [...new Set(group.flatMap((gain) => gain.targets))];
    for (const targets of groupBy(all, tableOf).flatMap(chunksOf)) {
      await loadColumns(em, targets, relation, columns);
      const loaded = targets.filter(isLoaded);
      await populateBelow(em, loaded, relation, columns);
      if (model !== undefined) await populateLike(em, loaded, model);
    }
  }
}

/**
 * Chooses which columns (`fields` and `exclude`) to load for entities that another writer has added to a relation. Normally, those are the
 * columns of the query that loaded the relation.
 *
 * If no query has populated the relation, the application may have loaded an earlier target (`model`) separately, as with
 * `Reference.load()`. The columns of that load are used then.
 */
function sourceOf({ relation, model }: AddedTargets): Columns {
  return (!isPopulated(relation) && model && requestedColumnsOf(model)) || relation.load;
}

function chosenColumnsOf(gain: AddedTargets, model: object | undefined): Columns {
  const { property, load } = gain.relation;
  const source = sourceOf(gain);
  const { fields, exclude = [] } = source === load ? columnsBelow(load, property.name) : source;
  return fields
    ? { fields: [...fields, ...(String(property.kind) === '1:m' ? [property.mappedBy] : [])] }
    : { exclude: [...exclude, ...(model ? unloadedPropertiesOf(model) : [])] };
}

async function loadColumns(
  em: EntityManager,
  targets: readonly object[],
  relation: Relation,
  { fields, exclude }: Columns,
): Promise<void> {
  const { property, load, schema } = relation;
  // Tells which paths of `exclude` are safe to pass to MikroORM. A path into a relation, such as `author.name`, is not: MikroORM would
  // leave out the whole `author`.
  const isOwn = (path: string): boolean =>
    property.targetMeta?.relations.some(({ name }) => path.startsWith(`${name}.`)) !== true;
  const earlier = isPopulated(relation) ? targets.filter(isLoaded) : [];
  const references = targets.filter((target) => !isLoaded(target));
  // Loads in two passes: first with the filters of the original query, and then without filters for any entity that is still missing. The
  // second pass is needed because the filters may have changed since the original query.
  for (const filters of [load.filters, false]) {
    const options = { filters, schema, fields, exclude: exclude?.filter(isOwn) };
    const missing = references.filter((target) => !isLoaded(target));
    await find(em, missing, property, options);
    await loadMissing(em, earlier, property, options);
  }
  // Clears the excluded formula properties, which MikroORM 6 selects in spite of `exclude`.
  for (const each of property.targetMeta?.props ?? [])
    if (each.formula && exclude?.includes(each.name))
      for (const target of references) writeProperty(target, each, undefined);
}

/** Populates the nested relations that the original query requested. After `populate: ['books.tags']`, each added book gets its tags. */
async function populateBelow(
  em: EntityManager,
  targets: readonly object[],
  { property, load, schema }: Relation,
  columns: Columns,
): Promise<void> {
  const where = (load.where as Data | undefined)?.[property.name];
  const lazy = property.targetMeta?.props.filter((each) => each.lazy).map(({ name }) => ({ field: name }));
  for (const hints of load.hint.all === true ? [lazy, [{ field: '*' }]] : [load.hint.children])
    await populate(em, targets, hints, { ...columns, filters: load.filters, schema, where });
}

/**
 * Gives the entities that were added to a relation the same populated relations as `model`, an entity that was in the relation before. This
 * covers relations that the application has populated later, in separate queries.
 */
async function populateLike(em: EntityManager, targets: readonly object[], model: object): Promise<void> {
  const loads = metaOf(model).props.flatMap(({ name }) => loadRecordOf(model, name)?.load ?? []);
  for (const { hint, where, orderBy, filters, schema, fields, exclude, isUnknown } of loads)
    if (!isUnknown) await populate(em, targets, [hint], { where, orderBy, filters, schema, fields, exclude });
}

/**
 * Populates relations with one `em.populate()` per entity class. That method uses the class of the first entity for all, and another
 * subclass may lack a relation.
 */
async function populate(
  em: EntityManager,
  entities: readonly object[],
  hints: readonly Hint[] | undefined,
  options: LoadOptions,
): Promise<void> {
  for (const group of groupBy(entities, metaOf)) {
    const paths = pathsOf(
      hints?.filter(({ field }) => field === '*' || propertyOf(group[0], field.split(':')[0])),
    );
    if (paths.length > 0)
      await em.populate(
        group,
        paths as never,
        { ...copyCondition(options), ...READ, schema: schemaOf(group[0]) ?? options.schema } as never,
      );
  }
}

/**
 * The options of the queries in this file. They use no join, which would overwrite the caller's other objects, and no automatic flush,
 * because flushing is up to the locked method.
 */
const READ = { strategy: 'select-in', flushMode: FlushMode.COMMIT, disableIdentityMap: false };

/**
 * Loads the missing columns of entities that are only partly loaded. The columns that they already have are not read again, because that
 * could replace objects that the application still uses, such as JSON values.
 */
async function loadMissing(
  em: EntityManager,
  targets: readonly object[],
  property: EntityProperty,
  { filters, schema, fields, exclude = [] }: LoadOptions,
): Promise<void> {
  const isChosen = (path: string): boolean => {
    const overlaps = (other: string): boolean =>
      `${path}.`.startsWith(`${other}.`) || other.startsWith(`${path}.`);
    return fields ? fields.includes('*') || fields.some(overlaps) : !exclude.some(overlaps);
  };
  const missingOf = (target: object): string[] => {
    const unloaded = unloadedPropertiesOf(target);
    const pathOf = (name: string): string => {
      const embedded = propertyOf(target, name)?.embedded;
      return embedded ? `${pathOf(embedded[0])}.${embedded[1]}` : name;
    };
    return columnsOf(target)
      .filter(({ name, formula, lazy }) =>
        formula && !lazy ? !loadedNamesOf(target).has(name) : unloaded.includes(name),
      )
      .map(({ name }) => pathOf(name))
      .filter(isChosen);
  };
  for (const group of groupBy(targets, (target) => missingOf(target).join())) {
    const missing = missingOf(group[0]);
    if (missing.length === 0) continue;
    await find(em, group, property, { filters, schema, fields: missing });
    // After the query above, `toJSON()` may show only the columns which that query has loaded. This makes it show all requested fields.
    for (const target of group) wrap(target).setSerializationContext({ fields } as never);
  }
}

async function find(
  em: EntityManager,
  targets: readonly object[],
  property: EntityProperty,
  options: LoadOptions,
): Promise<void> {
  if (targets.length === 0) return;
  const key = property.targetKey;
  const where =
    key === undefined ? targets : { [key]: targets.map((each): unknown => Reflect.get(each, key)) };
  await em.find<object>(nameOf(metaOf(targets[0]).root), where, {
    ...options,
    ...READ,
    schema: schemaOf(targets[0]) ?? options.schema,
  } as never);
}
