/** All that the library uses of MikroORM beyond its documented API. {@link checkMembers} throws for a version that lacks any of it. */
import {
  Collection,
  EntityFactory,
  EntityLoader,
  TransactionContext,
  UnitOfWork,
  Utils,
  wrap,
  WrappedEntity,
  type EntityManager,
  type EntityMetadata,
  type EntityName,
  type EntityProperty,
} from '@mikro-orm/core';
import { LockConfigurationError } from '../../contracts/lock-error.js';
import { missingMembers, missingMembersText } from '../../utils/private-members.js';

export const IS_VERSION_6 = Utils.getORMVersion().startsWith('6.');

/** The values of an entity as a flush would send them, by the names of its properties. */
export type Data = Record<string, unknown>;

/** The private state that MikroORM keeps for each entity, in the object that `wrap(entity, true)` returns. */
interface State {
  readonly __meta: EntityMetadata<object>;
  readonly __platform: { getDefaultSchemaName(): string | undefined };
  readonly __schema: string | undefined;
  readonly __processing: boolean;
  readonly __data: Data;
  readonly __loadedProperties: Set<string>;
  __originalEntityData: Data | undefined;
  __em: EntityManager | undefined;
  __initialized: boolean;
  __managed: boolean | undefined;
  __identifier: unknown;
  __onLoadFired: unknown;
  __pk: unknown;
  __populated: unknown;
  /** Marks the entity as changed. In MikroORM 6, a flush writes the changes of an unloaded reference only if this flag is set. */
  __touched: unknown;
}

const STATE: readonly (keyof State)[] = [
  ...(['__meta', '__platform', '__schema', '__processing', '__data', '__loadedProperties'] as const),
  ...(['__originalEntityData', '__em', '__initialized', '__managed', '__identifier'] as const),
  ...(['__onLoadFired', '__pk', '__populated'] as const),
  ...(IS_VERSION_6 ? (['__touched'] as const) : []),
];

const stateOf = (entity: object): State => wrap(entity, true) as unknown as State;

/**
 * Creates a map from entities to values, like a `WeakMap`. Each value is kept in MikroORM's internal state of its entity, which is cheaper
 * than a `WeakMap` when a locked call has thousands of entities.
 */
export function slotOf<T>(): { get(entity: object): T | undefined; set(entity: object, value: T): void } {
  const key = Symbol('nestjs-distributed-lock');
  const slotsOf = (entity: object): Record<symbol, T | undefined> => wrap(entity, true) as never;
  return {
    get: (entity) => slotsOf(entity)[key],
    set: (entity, value) => void (slotsOf(entity)[key] = value),
  };
}

export const metaOf = (entity: object): EntityMetadata<object> => stateOf(entity).__meta;
export const managerOf = (entity: object): EntityManager | undefined => stateOf(entity).__em;
export const setManager = (entity: object, em: EntityManager): void => void (stateOf(entity).__em = em);
export const isManaged = (entity: object): boolean => stateOf(entity).__managed === true;
export const isBeingFlushed = (entity: object): boolean => stateOf(entity).__processing;
/** Returns the object in which MikroORM's property accessors keep an entity's values. */
export const accessorValuesOf = (entity: object): Data => stateOf(entity).__data;
/**
 * Returns the names of an entity's loaded properties. If a `findOne()` by id needs a property that is not among them, MikroORM queries the
 * database instead of using the identity map.
 */
export const loadedNamesOf = (entity: object): Set<string> => stateOf(entity).__loadedProperties;
/** The values that the row had when it was last read or flushed. A new entity has none. */
export const snapshotOf = (entity: object): Data | undefined => stateOf(entity).__originalEntityData;
/**
 * Returns the database schema from which an entity was loaded, such as a tenant's. Undefined if the entity's class declares a fixed schema,
 * because the entity then doesn't show which `schema` its query was given.
 */
export const schemaOf = (entity: object): string | undefined =>
  hasFixedSchema(metaOf(entity)) ? undefined : stateOf(entity).__schema;
export const hasFixedSchema = ({ schema }: Pick<EntityMetadata, 'schema'>): boolean =>
  (schema ?? '*') !== '*';

/** Returns a string that identifies the entity's table and database schema, for use in map keys. */
export function tableOf(entity: object): string {
  const { __meta: meta, __schema: schema, __platform: platform } = stateOf(entity);
  return `${meta.root._id} ${schema ?? meta.root.schema ?? platform.getDefaultSchemaName()}`;
}

/** Marks a reference as a loaded entity, and gives it a snapshot of its stored values. */
export function setLoaded(entity: object, snapshot: Data): void {
  Object.assign(stateOf(entity), { __initialized: true, __originalEntityData: snapshot });
}

/**
 * The private fields that two entity instances of the same row share, once the library has made one an alias of the other
 * (`entities/entity-hand-over.ts`).
 */
export const ALIASED_STATE: readonly (keyof State)[] = ['__em', '__initialized', '__originalEntityData'];

/** A saved copy of MikroORM's private state of one entity, which a rollback restores. */
export class SavedState {
  private readonly state: Omit<
    State,
    '__meta' | '__platform' | '__schema' | '__processing' | '__data' | '__loadedProperties'
  >;

  constructor(private readonly entity: object) {
    const { __em, __initialized, __managed, __identifier, __onLoadFired, __pk, __populated, __touched } =
      stateOf(entity);
    const __originalEntityData = snapshotOf(entity);
    this.state = {
      __em,
      __initialized,
      __managed,
      __identifier,
      __onLoadFired,
      __pk,
      __populated,
      __touched,
      __originalEntityData,
    };
  }

  get manager(): EntityManager | undefined {
    return this.state.__em;
  }

  get wasManaged(): boolean {
    return this.state.__managed === true;
  }

  /**
   * Copies MikroORM's "has changed" flag from the entity into this saved state, so that `restore()` doesn't clear the flag. Call this when
   * code outside the locked call has changed the entity, because that change must survive the call's rollback.
   */
  keepTouch(): void {
    this.state.__touched ||= stateOf(this.entity).__touched;
  }

  restore(): void {
    Object.assign(stateOf(this.entity), this.state);
  }
}

/** Sets the items of a collection, and leaves the other side of the relation alone. */
export function setItems(collection: Collection<object>, items: readonly object[]): void {
  const wanted = new Set(items);
  const kept = collection.getItems(false).filter((item) => wanted.has(item));
  const isInOrder = kept.every((item, index) => item === items[index]);
  for (const item of collection.getItems(false).reverse())
    if (!isInOrder || !wanted.has(item)) collection.removeWithoutPropagation(item);
  for (const item of items) collection.addWithoutPropagation(item);
}

/**
 * Removes entities from the identity map by searching it. The map's own `delete()` looks an entity up by its present primary key, so it
 * misses an entity that has lost a part of that key.
 */
export function dropFromIdentityMap(em: EntityManager, entities: readonly object[]): void {
  const [map, dropped] = [em.getUnitOfWork(false).getIdentityMap(), new Set(entities)];
  for (const store of new Set(entities.map((entity) => map.getStore(metaOf(entity).root))))
    for (const [hash, entity] of store) if (dropped.has(entity)) store.delete(hash);
}

/** The entity loader of an entity manager. MikroORM 6.4 has no getter for it. */
export function loaderOf(em: EntityManager): EntityLoader {
  return (Reflect.get(em, 'entityLoader') as EntityLoader | undefined) ?? em.getEntityLoader();
}

/** The method of `EntityLoader` that runs once per populated relation, also after a join. */
export const POPULATE_FIELD = 'populateField';

/** One relation to populate. */
export interface Hint {
  /** The name of the relation. It ends with `:ref` if only the keys of the targets are wanted. */
  readonly field: string;
  readonly children?: readonly Hint[];
  /** Whether the query has `populate: ['*']`, which also loads all relations nested in this one. */
  readonly all?: boolean;
  /** True if the application didn't ask to populate this relation, and MikroORM has added it only to apply a filter. */
  readonly filter?: boolean;
  readonly limit?: number;
  readonly offset?: number;
  readonly orderBy?: unknown;
}

export interface Join {
  readonly prop: EntityProperty;
  readonly path?: string;
  readonly alias: string;
  readonly type: string;
  readonly cond: object;
  readonly subquery?: string;
  readonly schema?: string;
}

/** The parts of a query builder that decide which items a joined collection gets. */
export interface Query {
  readonly populate: readonly Hint[];
  readonly joins: Readonly<Record<string, Join>>;
  readonly cond: object;
  readonly groupBy: readonly unknown[];
  readonly schema?: string;
}

const QUERY = ['populate', 'joins', 'cond', 'groupBy'];

export function queryOf(builder: object): Query {
  const ofVersion6 = (): unknown =>
    Object.fromEntries([...QUERY, 'schema'].map((name) => [name, Reflect.get(builder, `_${name}`)]));
  return (Reflect.get(builder, 'state') ?? ofVersion6()) as Query;
}

/**
 * Creates any query builder, to find its class: the package that exports the class differs by version. Undefined if the ORM has no
 * entities.
 */
export function sampleBuilder(em: EntityManager): object | undefined {
  const meta = [...em.getMetadata()].find(({ primaryKeys, abstract }) => primaryKeys.length > 0 && !abstract);
  const driver = em.getDriver() as unknown as { createQueryBuilder(name: unknown): object };
  return meta && driver.createQueryBuilder(nameOf(meta));
}

/** Returns the value by which MikroORM's methods identify an entity type: the class name in MikroORM 6, and the class itself in 7. */
export function nameOf(meta: EntityMetadata): EntityName<object> {
  return (IS_VERSION_6 ? meta.className : meta.class) as EntityName<object>;
}

/**
 * Checks that the installed MikroORM has all private members that the library uses.
 *
 * @throws {LockConfigurationError} a member is missing.
 */
export function checkMembers(global: EntityManager): void {
  const em = global.fork();
  // MikroORM keeps private fields per entity, and most are set only on use, so a sample entity wouldn't show them. Their names are
  // therefore searched for in the source text of MikroORM's classes. This check is skipped if the application is compiled to bytecode.
  const words = new Set([WrappedEntity, UnitOfWork, EntityFactory].join().match(/\w+/g));
  const builder = sampleBuilder(em);
  const missing = [
    ...STATE.filter((name) => words.has('getPrimaryKey') && !words.has(name)),
    ...missingMembers(Collection.prototype, [
      'addWithoutPropagation',
      'removeWithoutPropagation',
      'getSnapshot',
      'hydrate',
    ]),
    ...missingMembers(UnitOfWork.prototype, [
      'getOrphanRemoveStack',
      'shouldAutoFlush',
      'unsetIdentity',
      'merge',
      'lock',
      'commit',
    ]),
    ...missingMembers(em.getUnitOfWork(false).getIdentityMap(), ['getStore']),
    ...missingMembers(TransactionContext, ['storage.run']),
    ...missingMembers(EntityLoader.prototype, [POPULATE_FIELD]),
    ...missingMembers(em, ['applyFilters', 'entityLoader' in em ? 'entityLoader' : 'getEntityLoader']),
    ...[...em.getMetadata()].slice(0, 1).flatMap((meta) => missingMembers(meta, ['_id', 'comparableProps'])),
    ...(builder === undefined ? [] : missingMembers(queryOf(builder), QUERY)),
  ];
  if (missing.length === 0) return;
  const loss =
    'A method with transaction: true could get old rows, so mikroOrmTransactions() refuses to run.';
  throw new LockConfigurationError(missingMembersText('@mikro-orm/core', missing, loss));
}
