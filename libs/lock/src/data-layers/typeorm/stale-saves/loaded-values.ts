/** Remembers the values with which an entity was loaded, and finds the columns to which `save()` would write such a value back. */
import { types } from 'node:util';
import { ownValue } from '../../../utils/provider-proxies.js';
import type { Column, EntityMetadata, Mapping, SelectBuilder } from '../internals/private-members.js';

/** The values of one entity, before any `@AfterLoad()` has changed them. */
export class LoadedValues {
  /** In the order of the columns. */
  private readonly values: readonly unknown[];
  /** Some applications change it between queries, to use one entity for several tables. */
  private readonly tablePath: string;

  constructor(
    readonly metadata: EntityMetadata,
    entity: object,
  ) {
    this.tablePath = metadata.tablePath;
    // A column's setter may change another column at each load, as `set status()` does that stamps `changedAt`.
    const hasSetter = metadata.columns.some(
      ({ propertyName }) => propertyName in Object.getPrototypeOf(entity),
    );
    this.values = hasSetter ? [] : metadata.columns.map((column) => valueOf(column, entity));
  }

  /**
   * The columns that still have their loaded value in the entity, but another one in its row.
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

  /** False if a loaded draft is saved as its page, or under another id. */
  private isOfSameRow(other: LoadedValues): boolean {
    const isSame = (column: Column): boolean =>
      this.at(column) !== undefined && this.at(column) === other.at(column);
    const isSameTable = this.metadata === other.metadata && this.tablePath === other.tablePath;
    return isSameTable && this.metadata.primaryColumns.every(isSame);
  }

  private at(column: Column): unknown {
    return this.values[this.metadata.columns.indexOf(column)];
  }
}

/**
 * Whether a query gives its entities the values of all their columns. A column that is not selected keeps the initial value of its class.
 * `addSelect('3', 'item_stock')` and `loadRelationCountAndMap('post.likes', …)` put another value in a column's place.
 */
export function readsWholeRows({ expressionMap: query }: SelectBuilder): boolean {
  const { mainAlias, selects, joinAttributes, relationIdAttributes, relationCountAttributes = [] } = query;
  if (mainAlias?.hasMetadata !== true || mainAlias.subQuery !== undefined) return false;
  // One may have the name of the table.
  if (query.commonTableExpressions.length > 0) return false;
  const fillsColumn = ({ mapToProperty }: Mapping): boolean =>
    mapToProperty !== undefined &&
    mainAlias.metadata.columns.some(
      (column) => isComparable(column) && mapToProperty === `${mainAlias.name}.${column.propertyPath}`,
    );
  // The join `sale_customer` names its column `name` as `sale` names its column `customer_name`.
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

/** An update date or a version differs even if both sessions have set the same column. */
function isSetByApplication({ isUpdate, isUpdateDate, isVersion, onUpdate, asExpression }: Column): boolean {
  return isUpdate && !isUpdateDate && !isVersion && onUpdate === undefined && asExpression === undefined;
}

/** Whether two loads of an unchanged row give the same value. A transformer may sign a link anew each time. */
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

/** A primitive, or the time of a date. Undefined for all else. It calls no getter, because a setter may have salted the value. */
function valueOf(column: Column, entity: object): unknown {
  if (!isComparable(column)) return undefined;
  let owner: unknown = entity;
  for (const name of column.embeddedMetadata?.parentPropertyNames ?? []) owner = ownValue(owner ?? {}, name);
  const value = ownValue(owner ?? {}, column.propertyName);
  if (types.isDate(value)) return value.getTime();
  return Object(value) === value ? undefined : value;
}
