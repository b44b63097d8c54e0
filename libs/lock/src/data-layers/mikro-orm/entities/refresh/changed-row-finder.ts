/**
 * Finds the entities whose rows another writer has changed. It reads plain rows, with the columns that each entity has loaded, and changes
 * no entity.
 */
import {
  FlushMode,
  ScalarReference,
  Utils,
  wrap,
  type EntityManager,
  type EntityProperty,
} from '@mikro-orm/core';
import { loadedNamesOf, metaOf, nameOf, type Data } from '../../private-members.js';
import {
  columnsOf,
  dataOf,
  flushed,
  groupBy,
  mayBePartlyNull,
  storedValuesOf,
  targetOf,
  unloadedPropertiesOf,
} from '../entity-state.js';
import { hashOf, isAmbiguous, isNull, isSameValue, partsOf } from '../column-value-comparison.js';
import { outdatedValueError } from './outdated-value-guard.js';
import { schemaOfRow } from './schema-resolver.js';

/** A database row that another writer has changed since its entity was loaded. */
export interface ChangedRow {
  readonly entity: object;
  readonly columns: readonly EntityProperty[];
  /** A second entity object with the row's current values. It belongs to no entity manager of the application. */
  readonly twin: object;
}

/**
 * The most primary keys in one query that reads entities or their collections again. PostgreSQL turns a list of composite keys into nested
 * conditions, and 10,000 of them exceed its stack.
 */
const MAX_KEYS_PER_QUERY = 1_000;

export function chunksOf<T>(items: readonly T[]): T[][] {
  const length = Math.ceil(items.length / MAX_KEYS_PER_QUERY);
  return Array.from({ length }, (_, index) =>
    items.slice(index * MAX_KEYS_PER_QUERY, (index + 1) * MAX_KEYS_PER_QUERY),
  );
}

export class ChangedRowFinder {
  /** The current row of each entity. Entities whose rows were deleted are missing. */
  readonly found = new Map<object, Data>();
  private readonly groups: (readonly [readonly object[], readonly EntityProperty[]])[] = [];
  private readonly isNullUndefined: boolean;
  private converter: EntityManager | undefined;

  /**
   * Groups the entities by class, schema and loaded columns, so that each group's rows can be read with one query.
   *
   * @param entities - the entities to check. Each must be loaded, and already stored in the database.
   */
  constructor(
    private readonly em: EntityManager,
    entities: readonly object[],
  ) {
    this.isNullUndefined = em.config.get('forceUndefined');
    for (const ofClass of groupBy(entities, metaOf)) {
      const all = columnsOf(ofClass[0]);
      const shapeOf = (entity: object): string =>
        all.reduce(
          (shape, column) => (this.has(entity, column) ? shape : `${shape} ${column.name}`),
          schemaOfRow(entity) ?? '',
        );
      for (const group of groupBy(ofClass, shapeOf))
        for (const chunk of chunksOf(group))
          this.groups.push([chunk, all.filter((column) => this.has(group[0], column))]);
    }
  }

  /**
   * Whether the entity's value for a column is known, so that it can be compared with the current row. A missing value usually means that
   * the column wasn't loaded. But in an entity that this request has inserted, it means NULL.
   */
  private has(entity: object, column: EntityProperty): boolean {
    if (knownValueOf(entity, column) !== undefined) return true;
    if (column.lazy === true || (column.persist === false && !column.formula)) return false;
    if (mayBePartlyNull(column)) return !unloadedPropertiesOf(entity).includes(column.name);
    // With MikroORM's option `forceUndefined`, a NULL column is undefined too, so this asks MikroORM's list of loaded properties. That list
    // is unreliable for formulas: a joined query lists even those that it hasn't selected. So a formula is treated as loaded only if the
    // whole entity is loaded.
    if (this.isNullUndefined && loadedNamesOf(entity).has(column.name))
      return !column.formula || unloadedPropertiesOf(entity).length === 0;
    const isComputed = column.formula ?? column.generated ?? (column.defaultRaw ?? 'null') !== 'null';
    return flushed.get(entity) === 'inserted' && isComputed === false;
  }

  /**
   * Reads the current rows of all entities into {@link found}.
   *
   * @throws {LockConfigurationError} another writer has changed a row's discriminator, so the row belongs to another class now.
   */
  async read(): Promise<void> {
    for (const [entities, columns] of this.groups) {
      const rows = await this.select(entities, columns);
      const missing = entities.filter((entity) => {
        const row = rows.get(hashOf(keyOf(entity)));
        return row === undefined || !this.found.set(entity, row);
      });
      // The database may spell a key differently from the entity, such as a UUID in lower case. Its row then matches no entity above. If
      // there is such a row, each entity that still lacks a row is queried on its own.
      for (const entity of rows.size > entities.length - missing.length ? missing : [])
        for (const row of (await this.select([entity], columns)).values()) this.found.set(entity, row);
      await this.checkClass(entities);
    }
  }

  /**
   * Throws if another writer has moved a row to another class of a single-table inheritance. A query for the old subclass misses such a
   * row, so missing rows are looked up through the root class.
   */
  private async checkClass(entities: readonly object[]): Promise<void> {
    const { root } = metaOf(entities[0]);
    const { discriminatorColumn: name, discriminatorMap: classes } = root;
    if (name === undefined || classes === undefined) return;
    const missing = entities.filter((entity) => !this.found.has(entity));
    const others = missing.length === 0 ? undefined : await this.select(missing, [], undefined, root);
    for (const entity of entities) {
      const row = this.found.get(entity) ?? others?.get(hashOf(keyOf(entity)));
      const isKnown = loadedNamesOf(entity).has(name) || flushed.get(entity) === 'inserted';
      const [before, now] = [storedValuesOf(entity)[name], row?.[name]];
      if (isKnown && now !== undefined && classes[hashOf(before)] !== classes[hashOf(now)])
        throw outdatedValueError(entity, name, 'otherClass');
    }
  }

  /**
   * Reads the given columns of the entities' rows, and returns the rows by the hash of their primary key.
   *
   * @param entities - must all have the same class and schema
   */
  private async select(
    entities: readonly object[],
    columns: readonly EntityProperty[],
    condition?: object,
    meta = metaOf(entities[0]),
  ): Promise<Map<string, Data>> {
    const { primaryKeys } = meta;
    const keys = entities.map(keyOf);
    const isComposite = partsOf(keys[0]).length > 1;
    const where = { [Utils.getPrimaryKeyHash(primaryKeys)]: { $in: isComposite ? keys.map(partsOf) : keys } };
    const joined = columns
      .filter(({ mappedBy }) => mappedBy)
      .map(({ name }) => ({ field: `${name}:ref`, strategy: 'joined' }));
    // The discriminator column is selected explicitly, because MikroORM 6.4 doesn't add it.
    const kind = meta.props.filter(({ name }) => name === meta.root.discriminatorColumn);
    const rows: Data[] = await this.em
      .getDriver()
      .find(nameOf(meta), condition ? { $and: [where, condition] } : where, {
        ctx: this.em.getTransactionContext<object>(),
        schema: schemaOfRow(entities[0]) ?? this.em.schema,
        fields: [...primaryKeys, ...new Set([...columns, ...kind].map(({ name }) => name))] as never,
        populate: joined as never,
      });
    for (const { name } of columns.filter(mayBePartlyNull)) for (const row of rows) row[name] ??= null;
    const byKey = new Map<string, Data>();
    for (const row of rows)
      byKey.set(hashOf(isComposite ? primaryKeys.map((name) => row[name]) : row[primaryKeys[0]]), row);
    return byKey;
  }

  changes(): ChangedRow[] {
    const platform = this.em.getPlatform();
    const differs = (entity: object, column: EntityProperty, value: unknown): boolean =>
      !isSameValue(column, knownValueOf(entity, column), value, platform);
    const changed: ChangedRow[] = [];
    for (const [entities, loaded] of this.groups) {
      for (const entity of entities) {
        const row = this.found.get(entity);
        if (row === undefined) continue;
        const suspects = loaded.filter(
          (column) =>
            row[column.name] !== undefined &&
            (isAmbiguous(column, row[column.name]) || differs(entity, column, row[column.name])),
        );
        if (suspects.length === 0) continue;
        // The raw row seems to differ from the entity, but maybe only because MikroORM converts values when it loads them. So the row is
        // converted into a temporary entity, and compared again.
        const twin = twinOf(this.reader(), entity, row);
        const data = dataOf(this.em, twin);
        const columns = suspects.filter((column) =>
          differs(entity, column, data[column.name] ?? knownValueOf(twin, column)),
        );
        if (columns.length > 0) changed.push({ entity, columns, twin });
      }
    }
    return changed;
  }

  /**
   * Returns an empty entity manager in which one raw row can be converted into a temporary entity. It is cleared for each row, because
   * MikroORM would otherwise link the temporary entities, and so change their relations.
   */
  private reader(): EntityManager {
    (this.converter ??= readerOf(this.em)).clear();
    return this.converter;
  }

  /** Returns the entities whose rows MikroORM's filters now hide, as after a soft delete. By default, the active filters are used. */
  async hiddenOf(
    entities: readonly object[],
    filters: unknown = {},
    em = this.em,
  ): Promise<readonly object[]> {
    const hidden: object[] = [];
    for (const batch of groupBy(entities, metaOf)
      .flatMap((group) => groupBy(group, schemaOfRow))
      .flatMap(chunksOf)) {
      // `applyFilters()` throws if a MikroORM filter has no arguments set on the entity manager. These entities are then skipped, which is
      // safe. The application must pass the arguments with each query in that case. Such a query goes to the database, so it can't get a
      // filtered-out entity from the identity map.
      const condition = await em
        .applyFilters(nameOf(metaOf(batch[0])), {}, filters as never, 'read')
        .catch(() => undefined);
      if (Reflect.ownKeys(condition ?? {}).length === 0) continue;
      const rows = await this.select(batch, [], condition);
      hidden.push(...batch.filter((entity) => !rows.has(hashOf(keyOf(entity)))));
    }
    return hidden;
  }
}

/**
 * Returns the value that an entity has last read for a column. That is usually in the snapshot. Columns that no flush writes, such as
 * versions and formulas, are missing or outdated there, so they are taken from the entity itself.
 */
function knownValueOf(entity: object, column: EntityProperty): unknown {
  const { name, version, persist, generated, mappedBy, embedded } = column;
  if (embedded !== undefined || !(version || persist === false || generated || mappedBy))
    return storedValuesOf(entity)[name];
  const own: unknown = Reflect.get(entity, name);
  const [value, target] = [own instanceof ScalarReference ? (own.unwrap() as unknown) : own, targetOf(own)];
  if (target !== undefined) return keyOf(target);
  const { customType } = column;
  return customType?.platform === undefined || isNull(value)
    ? value
    : customType.convertToDatabaseValue(value, customType.platform);
}

/** The primary key, as the database has it. */
export function keyOf(entity: object): unknown {
  return wrap(entity, true).getPrimaryKey(true);
}

/** Creates an empty entity manager that reads in the transaction of `em`, and runs no hooks and no subscribers. */
export function readerOf(em: EntityManager, withFiltersOf = em): EntityManager {
  const reader = withFiltersOf.fork({ cloneEventManager: true, flushMode: FlushMode.COMMIT });
  reader.setTransactionContext(em.getTransactionContext());
  Object.assign(reader.getEventManager(), { dispatchEvent: () => undefined });
  return reader;
}

export function twinOf(reader: EntityManager, entity: object, row: Data): object {
  const options = {
    merge: true,
    refresh: true,
    convertCustomTypes: true,
    schema: schemaOfRow(entity) ?? reader.schema,
  };
  return reader.getEntityFactory().create<object>(nameOf(metaOf(entity)), row, options);
}
