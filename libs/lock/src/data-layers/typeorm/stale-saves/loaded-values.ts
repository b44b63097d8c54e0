/**
 * Remembers the column values with which an entity was loaded. With those, `stale-save-check.ts` finds the columns in which `save()` would
 * overwrite a newer value with the loaded one.
 */
import { types } from 'node:util';
import { ownValue } from '../../../utils/provider-proxies.js';
import type { Column, EntityMetadata, Mapping, SelectBuilder } from '../internals/private-members.js';

/** The values of one entity, before any `@AfterLoad()` has changed them. */
export class LoadedValues {
  /** The entity's values as they were loaded, in the order of `metadata.columns`. */
  private readonly values: readonly unknown[];
  /**
   * The table at the time of the load. Some applications change `metadata.tablePath` between queries, to use one entity for several tables.
   */
  readonly tablePath: string;

  constructor(
    readonly metadata: EntityMetadata,
    entity: object,
  ) {
    this.tablePath = metadata.tablePath;
    // An entity with a setter for a column is not checked, because that setter may change another column at each load. For example, `set
    // status()` may stamp `changedAt`.
    const hasSetter = metadata.columns.some(
      ({ propertyName }) => propertyName in Object.getPrototypeOf(entity),
    );
    this.values = hasSetter ? [] : metadata.columns.map((column) => valueOf(column, entity));
  }

  /**
   * The columns that still have their loaded value in the entity, but by now have another value in the database.
   *
   * @param reloaded - the row as `save()` has just read it
   * @param written - the columns that `save()` is about to write
   */
  staleColumns(entity: object, reloaded: LoadedValues, written: readonly Column[]): readonly Column[] {
    if (!this.isOfSameRow(reloaded)) return [];
    return written.filter((column) => {
      const [old, current] = [this.at(column), reloaded.at(column)];
      if (!isSetByApplication(column) || old === undefined || current === undefined) return false;
      return !Object.is(old, current) && Object.is(old, valueOf(column, entity));
    });
  }

  /**
   * Whether two loads are of the same row. They are not if an entity is saved into another table, as a draft into `page`, or under another
   * id.
   */
  private isOfSameRow(other: LoadedValues): boolean {
    const isSame = (column: Column): boolean =>
      this.at(column) !== undefined && this.at(column) === other.at(column);
    const isSameTable = this.metadata === other.metadata && this.tablePath === other.tablePath;
    return isSameTable && this.metadata.primaryColumns.every(isSame);
  }

  /** A column's loaded value. A date gives its time, and a value that can't be compared gives undefined. */
  at(column: Column): unknown {
    return this.values[this.metadata.columns.indexOf(column)];
  }
}

/**
 * Whether a query gives its entities the true values of all their columns. That is not so if a column is not selected, because its property
 * then keeps the initial value from the class. It is also not so if `addSelect('3', 'item_stock')` or
 * `loadRelationCountAndMap('post.likes', …)` puts another value in a column's place.
 */
export function readsWholeRows({ expressionMap: query }: SelectBuilder): boolean {
  const { mainAlias, selects, joinAttributes, relationIdAttributes, relationCountAttributes = [] } = query;
  if (mainAlias?.hasMetadata !== true || mainAlias.subQuery !== undefined) return false;
  // A query with a `WITH` clause is not trusted. The clause may have the same name as the entity's table, and supply other values.
  if ((query.commonTableExpressions ?? []).length > 0) return false;
  const fillsColumn = ({ mapToProperty }: Mapping): boolean =>
    mapToProperty !== undefined &&
    mainAlias.metadata.columns.some(
      (column) => isComparable(column) && mapToProperty === `${mainAlias.name}.${column.propertyPath}`,
    );
  // Detects a join that overwrites one of the entity's columns in the result. TypeORM names result columns `<alias>_<column>`. So the
  // column `name` of a join `sale_customer` collides with the column `customer_name` of `sale`: both become `sale_customer_name`.
  const sharesAlias = ({ selection }: (typeof selects)[number]): boolean =>
    selection !== mainAlias.name &&
    mainAlias.metadata.columns.some(({ databaseName }) =>
      `${mainAlias.name}_${databaseName}`.startsWith(`${selection}_`),
    );
  return (
    selects.some(({ selection }) => selection === mainAlias.name) &&
    !selects.some(sharesAlias) &&
    selects.every(({ selection, aliasName }) => aliasName === undefined && /^\w+$/.test(selection)) &&
    ![...joinAttributes, ...relationIdAttributes, ...relationCountAttributes].some(fillsColumn)
  );
}

/**
 * Whether the application chooses a column's value. Generated values, such as an update date or a version, are not checked, because they
 * differ even if both sessions have set the same column.
 */
function isSetByApplication({ isUpdate, isUpdateDate, isVersion, onUpdate, asExpression }: Column): boolean {
  return isUpdate && !isUpdateDate && !isVersion && onUpdate === undefined && asExpression === undefined;
}

/** Whether two loads of an unchanged row give the same value for this column. A transformer, for example, may sign a URL anew each time. */
function isComparable({
  relationMetadata,
  transformer,
  isSelect,
  isVirtual,
  isVirtualProperty,
}: Column): boolean {
  return (
    relationMetadata === undefined &&
    transformer === undefined &&
    isSelect &&
    !isVirtual &&
    !isVirtualProperty
  );
}

/**
 * Reads a column's value from an entity, if that is a primitive or a date, which gives its time. Any other value gives undefined. No getter
 * is called, because the matching setter may have changed the value, for example by salting it.
 */
function valueOf(column: Column, entity: object): unknown {
  if (!isComparable(column)) return undefined;
  let owner: unknown = entity;
  for (const name of column.embeddedMetadata?.parentPropertyNames ?? []) owner = ownValue(owner ?? {}, name);
  const value = ownValue(owner ?? {}, column.propertyName);
  if (types.isDate(value)) return value.getTime();
  return Object(value) === value ? undefined : value;
}
