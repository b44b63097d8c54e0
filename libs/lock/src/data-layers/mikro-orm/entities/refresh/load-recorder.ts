/**
 * Records the options with which each relation was loaded, so that a locked call can reload the relation in the same way. Without them, the
 * call couldn't tell a row that another writer has added from a row that the original condition has left out. `../../patches.ts` reports
 * each load, and `relation-reader.ts` repeats it.
 *
 * A reload uses the first load's filters, `populateWhere` and `schema`. It has two limits:
 * - Not every filter can be applied again.
 * - If a query builder's `orderBy()` has sorted a collection, new rows go to the end.
 *
 * These loads can't be repeated at all:
 * - A load with a `limit`.
 * - A load with raw SQL, on MikroORM 6.
 * - A query builder's join that is filtered, grouped or goes through a subquery.
 *
 * If the locked method reads such a collection, it gets a `LockConfigurationError`. Reads like `order.items[0]` and
 * `order.items.getItems(false)` escape that check.
 */
import { isDeepStrictEqual } from 'node:util';
import { Utils, type Collection, type EntityManager, type EntityProperty } from '@mikro-orm/core';
import {
  hasFixedSchema,
  IS_VERSION_6,
  managerOf,
  metaOf,
  schemaOf,
  type Hint,
} from '../../private-members.js';
import { groupBy, isCollection, isLoaded, targetsOf } from '../entity-state.js';

/** The columns that a query has requested with `fields` or `exclude`. */
export interface Columns {
  readonly fields?: readonly string[];
  readonly exclude?: readonly string[];
}

/**
 * The options of `em.populate()`. Their conditions and paths are relative to the entity that owns the relation, as in `{ books: { year:
 * 2020 } }`.
 */
export interface LoadOptions extends Columns {
  readonly where?: unknown;
  readonly populateFilter?: unknown;
  readonly orderBy?: unknown;
  readonly filters?: unknown;
  readonly schema?: string;
  readonly refresh?: boolean;
}

export interface Load extends LoadOptions {
  readonly hint: Hint;
  /** Whether the query had a condition that can't be repeated, such as raw SQL on MikroORM 6. */
  readonly isUnknown?: boolean;
  readonly isJoined?: boolean;
  readonly period?: FilterPeriod;
}

/**
 * The time between two changes of an entity manager's filters. A locked call must repeat an earlier query with the filters of that time. So
 * when the filters change, `em` is set to a fork that keeps the old ones.
 */
interface FilterPeriod {
  em?: EntityManager;
}

interface LoadRecord {
  readonly load: Load;
  /**
   * The entities that this load has put into the relation. They are saved because MikroORM may add others later, which need not match the
   * load's condition.
   */
  found?: readonly object[];
}

/** How each relation was loaded, by the relation's name. The outer key is the collection, or the owning entity for a to-one relation. */
const loadRecords = new WeakMap<object, Map<string, LoadRecord>>();
const periods = new WeakMap<EntityManager, FilterPeriod>();
/**
 * For an entity that was already loaded, the `fields` and `exclude` that a later `Reference.load()` or `init()` has requested. They are
 * saved because the entity may have more columns than that, and so doesn't show what was requested.
 */
const requestedColumns = new WeakMap<object, Columns>();
/**
 * For each entity that all tenants share: the `schema` option of the first query that loaded the entity with such an option. The entity's
 * class has a fixed schema, so only this record tells from which tenant's schema its relations must be reloaded.
 */
const namedSchemas = new WeakMap<object, string>();

export function recordSchema(entities: readonly object[], { schema }: LoadOptions = {}): undefined {
  if (schema === undefined) return;
  for (const entity of entities)
    if (Utils.isEntity(entity) && hasFixedSchema(metaOf(entity)) && !namedSchemas.has(entity))
      namedSchemas.set(entity, schema);
}

export function namedSchemaOf(entity: object): string | undefined {
  return namedSchemas.get(entity);
}

export function loadRecordOf(entity: object, name: string): LoadRecord | undefined {
  return loadRecords.get(holderOf(entity, name))?.get(name);
}

/**
 * Copies the library's records of how a collection was loaded, such as its `populateWhere`. Returns a function that attaches the copy to a
 * collection: the same one after a rollback, or another one that takes over the items.
 */
export function saveLoadRecords(collection: Collection<object>): (to: Collection<object>) => void {
  const saved = [...(loadRecords.get(collection) ?? [])];
  return (to) => void loadRecords.set(to, new Map(saved));
}

function holderOf(entity: object, name: string): object {
  const value: unknown = Reflect.get(entity, name);
  return isCollection(value) ? value : entity;
}

function recordLoad(entity: object, name: string, load: Load): LoadRecord {
  const [holder, made] = [holderOf(entity, name), { load }];
  loadRecords.getOrInsertComputed(holder, () => new Map<string, LoadRecord>()).set(name, made);
  return made;
}

function loadOf(entity: object, hint: Hint, options: LoadOptions): Load {
  const em = managerOf(entity)?.getContext(false);
  if (em !== undefined && !periods.has(em)) periods.set(em, {});
  let isUnknown = false;
  const partOf = (value: unknown): unknown => {
    let isRaw = false;
    // A condition with a `[raw]` key can't be repeated, because MikroORM 6 forgets the SQL behind that key after the query.
    const copy = copyCondition(
      partFor(value, hint.field.split(':')[0]),
      (key) => (isRaw ||= key.startsWith('[raw]')),
    );
    isUnknown ||= isRaw && value !== options.orderBy;
    return isRaw ? undefined : copy;
  };
  const [where, orderBy] = [options.where, options.orderBy].map(partOf);
  const populateFilter = IS_VERSION_6 ? undefined : partOf(options.populateFilter);
  const { fields, exclude, filters } = options;
  return {
    hint,
    where,
    populateFilter,
    orderBy,
    fields,
    exclude,
    isUnknown,
    schema: options.schema ?? schemaOf(entity) ?? em?.schema,
    filters: copyCondition(filters),
    period: em && periods.get(em),
  };
}

/** Returns the part of a `where` or `orderBy` that concerns one relation, or undefined if there is none. */
export function partFor(value: unknown, relation: string): unknown {
  if (Array.isArray(value)) {
    const parts = value.map((each) => partFor(each, relation));
    return parts.some(Boolean) ? parts.map((each) => each ?? {}) : undefined;
  }
  if (!Utils.isPlainObject<Record<string, unknown>>(value)) return undefined;
  const parts = [
    [relation, Utils.asArray(value[relation]).every(isBlank) ? undefined : value[relation]],
    ...['$and', '$or'].map((key) => [key, partFor(value[key], relation)]),
  ].filter(([, part]) => part !== undefined);
  return parts.length === 0 ? undefined : Object.fromEntries(parts);
}

/** Whether a condition is empty. Symbol keys are checked too, because MikroORM 7 stores raw SQL under a symbol. */
export function isBlank(condition: unknown): boolean {
  return (
    condition === undefined || (Utils.isPlainObject(condition) && Reflect.ownKeys(condition).length === 0)
  );
}

/**
 * Copies a condition, because both the application and MikroORM may change it in place. Its values, such as entities, stay the same
 * objects.
 */
export function copyCondition<T>(
  value: T,
  onKey?: (key: string) => unknown,
  seen?: Map<unknown, unknown>,
): T {
  if (!Array.isArray(value) && !Utils.isPlainObject(value)) return value;
  // Each object is copied only once, because the arguments of a filter may be circular.
  if (seen?.has(value) === true) return seen.get(value) as T;
  const copy: object = Array.isArray(value) ? [...(value as unknown[])] : { ...value };
  const copies = (seen ?? new Map<unknown, unknown>()).set(value, copy);
  for (const [key, each] of Object.entries(copy)) {
    onKey?.(key);
    Reflect.set(copy, key, copyCondition(each, onKey, copies));
  }
  return copy as T;
}

export function recordPopulate(
  entities: readonly object[],
  hint: Hint,
  options: LoadOptions,
): (() => void) | undefined {
  if (entities.length === 0) return undefined;
  const [name, ref] = hint.field.split(':') as [string, string?];
  const load = loadOf(entities[0], hint, options);
  const joined = { ...load, isJoined: true };
  const made = new Map<LoadRecord, object>();
  for (const entity of entities) {
    const value: unknown = Reflect.get(entity, name);
    const earlier = loadRecordOf(entity, name)?.load;
    const isFirst = earlier === undefined;
    if (!isCollection(value)) {
      // Records how this to-one relation is loaded, so that a locked call can repeat the query. If an earlier query has loaded the relation
      // too, and it is empty, that query's filters or `where` may have hidden the target. So the new record keeps the earlier filters and
      // `where`.
      const latest = !isFirst && !value ? { ...load, filters: earlier.filters, where: earlier.where } : load;
      if (isFirst || ref === undefined) made.set(recordLoad(entity, name, latest), entity);
    } else if (options.refresh === true || !value.isInitialized(ref === undefined)) {
      made.set(recordLoad(entity, name, load), entity);
    } else if (isFirst) {
      // The collection is loaded, but the library has no record of how. So a join in the current query must have just filled it, and it is
      // recorded as loaded by a join.
      made.set(recordLoad(entity, name, joined), entity);
    }
  }
  return () =>
    made.forEach((entity, each) => {
      each.found = targetsOf(entity, name);
      recordSchema(each.found, load);
    });
}

export function recordCollectionLoad(
  collection: Collection<object>,
  options: LoadOptions & Pick<Hint, 'limit' | 'offset'> & { readonly populate?: unknown } = {},
): () => void {
  const {
    owner,
    property: { name },
  } = collection;
  const { where, orderBy, filters, limit, offset, populate, schema } = options;
  const hint = { field: name, children: hintsOf(populate), limit, offset };
  const [fields, exclude] = [options.fields, options.exclude].map((paths) =>
    paths?.map((path) => `${name}.${path}`),
  );
  const load = loadOf(owner, hint, {
    where: { [name]: where },
    orderBy: { [name]: orderBy },
    schema,
    filters,
    fields,
    exclude,
  });
  const before = loadRecordOf(owner, name);
  return () => void (loadRecordOf(owner, name) === before && recordLoad(owner, name, load));
}

export function recordRefresh(
  entity: object,
  options: LoadOptions & { readonly populate?: unknown; readonly populateWhere?: unknown } = {},
): () => void {
  const { fields, exclude, filters, schema } = options;
  // A path in `fields` implies a populate: `books.title` also loads `books`.
  const implied = fields?.flatMap((path) => /^.+(?=\.)/.exec(path) ?? []);
  const hints = hintsOf([...Utils.asArray(options.populate), ...(implied ?? [])]);
  const describe = (hint: Hint, path: string): Load => {
    const above = path.split('.').slice(0, -1);
    const where = above.reduce(
      (part, name): unknown => Reflect.get(Object(part), name),
      options.populateWhere,
    );
    return loadOf(entity, hint, {
      ...above.reduce<Columns>(columnsBelow, { fields, exclude }),
      filters,
      schema,
      where,
    });
  };
  return () => recordHintTree([entity], hints, describe);
}

/** Returns the `fields` or `exclude` that apply inside a relation. For the relation `books`, `books.title` becomes `title`. */
export function columnsBelow(columns: Columns, relation: string): Columns {
  const [fields, exclude] = [columns.fields, columns.exclude].map((paths = []) =>
    paths
      .filter((path) => String(path).startsWith(`${relation}.`))
      .map((path) => path.slice(relation.length + 1)),
  );
  return fields.length > 0 ? { fields } : { exclude };
}

/**
 * Records which columns `Reference.load()` or `init()` has requested for an entity that was already loaded, such as a book's author. If
 * another writer later gives the book a new author, a locked call loads the same columns for the new author.
 *
 * If two loads of the same author request different columns, both requests are ignored. The new author then gets the columns that the old
 * author has.
 */
export function recordTargetLoad(target: object, { fields, exclude }: Columns = {}): undefined {
  const columns = isLoaded(target) ? { fields, exclude } : {};
  requestedColumns.set(
    target,
    isDeepStrictEqual(requestedColumns.get(target) ?? columns, columns) ? columns : {},
  );
}

export function requestedColumnsOf(target: object): Columns | undefined {
  return requestedColumns.get(target);
}

/** Whether a property is a to-one relation with a foreign key that can't be null. */
export function isRequired({ kind, owner, nullable }: EntityProperty): boolean {
  return (String(kind) === 'm:1' || (String(kind) === '1:1' && owner)) && nullable !== true;
}

/**
 * Records how each relation in a tree of populate hints was loaded, so that a locked call can repeat the query.
 *
 * @param describe - gets each hint with its path, such as `books.tag`
 */
export function recordHintTree(
  entities: readonly object[],
  hints: readonly Hint[],
  describe: (hint: Hint, path: string) => Load,
  prefix = '',
): void {
  for (const hint of hints) {
    const [name] = hint.field.split(':');
    const load = describe(hint, prefix + name);
    for (const entity of entities) recordLoad(entity, name, load);
    const targets = new Set(entities.flatMap((entity) => targetsOf(entity, name)));
    recordSchema([...targets], load);
    recordHintTree([...targets], hint.children ?? [], describe, `${prefix}${name}.`);
  }
}

function hintsOf(populate: unknown): Hint[] {
  const paths = Utils.asArray(populate).filter((each) => typeof each === 'string');
  const split = paths.map((path) => path.split(/\.(.+)/));
  return groupBy(split, ([field]) => field).map((group) => ({
    field: group[0][0],
    children: hintsOf(group.map(([, rest]) => rest)),
  }));
}

/**
 * Saves an entity manager's current filters in a fork. A locked call may later repeat an earlier query, and needs the filters which that
 * query had. Call this before the filters change.
 */
export function keepFilters(changed: EntityManager): undefined {
  const em = changed.getContext(false);
  const period = periods.get(em);
  if (period !== undefined) period.em = em.fork();
  periods.delete(em);
}
