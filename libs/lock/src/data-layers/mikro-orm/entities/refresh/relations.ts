/** Asks the database which entities a relation has now, with the condition of its load (`loads.ts`), and loads those that are new. */
import { DriverException, FlushMode, wrap, type EntityManager, type EntityProperty } from '@mikro-orm/core';
import {
  IS_VERSION_6,
  loadedNamesOf,
  loaderOf,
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
  targetKeysOf,
  targetsOf,
  unloadedOf,
  write,
} from '../entity-state.js';
import {
  askedOf,
  columnsBelow,
  copyOf,
  isBlank,
  isRequired,
  noteOf,
  type Columns,
  type Load,
  type LoadOptions,
} from './loads.js';
import { chunksOf, keyOf, readerOf, twinOf } from './rows.js';

/** One relation of one entity. */
export interface Relation {
  readonly owner: object;
  readonly property: EntityProperty;
  load: Load;
  /** What the database has, as twins with their keys. Set by {@link readTargets}. */
  twins: readonly object[];
}

/** A relation without a note had no load, such as the collection of an entity that the request has created. */
export function relationOf(owner: object, property: EntityProperty): Relation {
  return { owner, property, load: noteOf(owner, property.name)?.load ?? PLAIN, twins: [] };
}

const PLAIN: Load = { hint: { field: '' } };

/** Whether the load of a relation has asked for more than the keys of its targets. */
function isPopulated({ load }: Relation): boolean {
  return load !== PLAIN && !load.hint.field.endsWith(':ref');
}

/** A join reads some conditions otherwise than the loader. In MikroORM 6, it also leaves out the subclasses of a concrete class. */
function needsJoin({ load, property }: Relation): boolean {
  const isNarrowed = IS_VERSION_6 && property.targetMeta?.discriminatorValue !== undefined;
  return load.isJoined === true && (load.where !== undefined || isNarrowed);
}

/** Relations that one query can read. */
export function groupsOf(relations: readonly Relation[]): Relation[][] {
  const conditionOf = (relation: Relation): unknown => {
    const { load } = relation;
    const parts = [load.where, load.populateFilter, load.orderBy, load.filters, load.hint.orderBy];
    return parts.every(isBlank) && !needsJoin(relation) ? load.period?.em : load;
  };
  return groupBy(relations, ({ owner }) => metaOf(owner))
    .flatMap((group) => groupBy(group, ({ owner, property }) => `${property.name} ${schemaOf(owner)}`))
    .flatMap((group) => groupBy(group, conditionOf))
    .flatMap(chunksOf);
}

/** @param group - one of {@link groupsOf} */
export async function readTargets(
  em: EntityManager,
  group: readonly Relation[],
  rows: ReadonlyMap<object, Data>,
): Promise<void> {
  const [{ owner: first, property, load }] = group;
  const { name, targetMeta } = property;
  const reader = readerOf(em, load.period?.em);
  const keys = [...metaOf(first).primaryKeys, ...targetKeysOf(first), name];
  const owners = group.map(({ owner }) =>
    twinOf(reader, owner, Object.fromEntries(keys.map((key) => [key, rows.get(owner)?.[key]]))),
  );
  // A filter on the target of a required relation hides the row, too.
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
    schema: [first, ...targetsOf(first, name)].map(schemaOf).find(Boolean) ?? em.schema,
  };
  try {
    // A join misses an owner that a filter hides, and the loader then serves that owner.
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
        ...copyOf(joined),
        strategy: 'joined',
        disableIdentityMap: false,
        schema: schemaOf(first),
      } as never);
    }
    const fields = columns.map((each) => `${name}.${each.name}`);
    await loaderOf(reader).populate(
      nameOf(metaOf(first)),
      owners,
      [{ field: name }] as never,
      { ...copyOf(options), fields, lookup: false, populateWhere: 'all' } as never,
    );
  } catch (error) {
    // A filter throws without its arguments.
    if (error instanceof DriverException || filters === false) throw error;
    for (const relation of group) relation.load = { hint, filters: false, isUnknown: true };
    return readTargets(em, group, rows);
  }
  group.forEach((relation, index) => (relation.twins = targetsOf(owners[index], name).filter(isLoaded)));
}

/** Below this, a count saves less than its round trip may cost. */
const MIN_ITEMS_TO_COUNT = 100;

/**
 * Whether a count proves that one-to-many collections have all their rows. That saves making a twin per item.
 *
 * @param rowOf - the row of an item, if it is unchanged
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
    unloadedOf(all[0]).length > 0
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

/** The entities that have joined a relation. */
export interface Gain {
  readonly relation: Relation;
  readonly targets: readonly object[];
  /** An entity that the relation had before. It shows what the caller has loaded of each. */
  readonly model: object | undefined;
}

/** Loads as much of each new entity as the caller has asked for, with hooks and subscribers. */
export async function loadGains(em: EntityManager, gains: readonly Gain[]): Promise<void> {
  const sourceOf = ({ relation, model }: Gain): Columns =>
    (!isPopulated(relation) && model && askedOf(model)) || relation.load;
  for (const group of groupBy(gains, sourceOf).flatMap((each) =>
    groupBy(each, ({ relation }) => relation.property),
  )) {
    const { property, load } = group[0].relation;
    const model = group.map((gain) => gain.model).find((each) => each && isLoaded(each));
    if (model === undefined && load.hint.field.endsWith(':ref')) continue;
    const source = sourceOf(group[0]);
    const chosen = source === load ? columnsBelow(load, property.name) : source;
    const fields = chosen.fields && [
      ...chosen.fields,
      ...(String(property.kind) === '1:m' ? [property.mappedBy] : []),
    ];
    const exclude = fields ? undefined : [...(chosen.exclude ?? []), ...(model ? unloadedOf(model) : [])];
    // MikroORM 6 selects formulas in spite of `exclude`.
    const unaskedFormulas = (property.targetMeta?.props ?? []).filter(
      ({ name, formula }) => formula && exclude?.includes(name),
    );
    // MikroORM would leave out the whole relation for a path below it.
    const isOwn = (path: string): boolean =>
      property.targetMeta?.relations.some(({ name }) => path.startsWith(`${name}.`)) !== true;
    const deeper = {
      filters: load.filters,
      fields,
      exclude,
      where: (load.where as Data | undefined)?.[property.name],
    };
    for (const targets of groupBy([...new Set(group.flatMap((gain) => gain.targets))], tableOf).flatMap(
      chunksOf,
    )) {
      const earlier = isPopulated(group[0].relation) ? targets.filter(isLoaded) : [];
      const references = targets.filter((target) => !isLoaded(target));
      // The filters may have changed since the load.
      for (const filters of [load.filters, false]) {
        const options = { filters, fields, exclude: exclude?.filter(isOwn) };
        await find(
          em,
          targets.filter((target) => !isLoaded(target)),
          property,
          options,
        );
        await loadMissing(em, earlier, property, options);
      }
      for (const target of references)
        for (const formula of unaskedFormulas) write(target, formula, undefined);
      const loaded = targets.filter(isLoaded);
      const lazy = property.targetMeta?.props
        .filter((each) => each.lazy)
        .map(({ name }) => ({ field: name }));
      for (const hints of load.hint.all === true ? [lazy, [{ field: '*' }]] : [load.hint.children])
        await populate(em, loaded, hints, deeper);
      // The caller may have populated more in later queries.
      for (const later of model
        ? metaOf(model).props.flatMap(({ name }) => noteOf(model, name)?.load ?? [])
        : []) {
        const { hint, where, orderBy, filters, isUnknown } = later;
        if (!isUnknown)
          await populate(em, loaded, [hint], {
            where,
            orderBy,
            filters,
            fields: later.fields,
            exclude: later.exclude,
          });
      }
    }
  }
}

/** `em.populate()` takes the class of the first entity for all, and a subclass may lack a relation. */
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
        { ...copyOf(options), ...READ, schema: schemaOf(group[0]) } as never,
      );
  }
}

/** A join would fill the caller's other objects anew, and a flush is the method's to make. */
const READ = { strategy: 'select-in', flushMode: FlushMode.COMMIT, disableIdentityMap: false };

/** Gives partly loaded entities the chosen columns that they lack. A read of their other columns could replace objects that code holds. */
async function loadMissing(
  em: EntityManager,
  targets: readonly object[],
  property: EntityProperty,
  { filters, fields, exclude = [] }: LoadOptions,
): Promise<void> {
  const isChosen = (path: string): boolean => {
    const overlaps = (other: string): boolean =>
      `${path}.`.startsWith(`${other}.`) || other.startsWith(`${path}.`);
    return fields ? fields.includes('*') || fields.some(overlaps) : !exclude.some(overlaps);
  };
  const missingOf = (target: object): string[] => {
    const unloaded = unloadedOf(target);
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
    await find(em, group, property, { filters, fields: missing });
    // Otherwise `toJSON()` may show only the columns of this read.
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
  const key = Reflect.get(property, 'targetKey') as string | undefined;
  const where =
    key === undefined ? targets : { [key]: targets.map((each): unknown => Reflect.get(each, key)) };
  await em.find<object>(nameOf(metaOf(targets[0]).root), where, {
    ...options,
    ...READ,
    schema: schemaOf(targets[0]),
  } as never);
}

function pathsOf(hints: readonly Hint[] = []): string[] {
  return hints
    .filter(({ field, filter }) => !(filter && field.endsWith(':ref')))
    .flatMap(({ field, children }) => [field, ...pathsOf(children).map((path) => `${field}.${path}`)]);
}
