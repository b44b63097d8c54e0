import type { DataSource, EntityMetadata, EntityTarget, ObjectLiteral } from 'typeorm';
import { LockConfigurationError, LockKeyError } from '../../../contracts/lock-error.js';
import { resourceOf, unescapeSegment } from '../../../contracts/lock-key.js';
import type { LockedRow } from '../../../sql/dialect.js';
import { RowReader } from './row-reader.js';

/** The row that the keys of a resource lock. */
export interface RowMapping extends Pick<LockedRow, 'blocksReferences'> {
  readonly entity: EntityTarget<ObjectLiteral>;
  /** The unique property whose value stands in the key. The primary key when absent. */
  readonly property?: string;
}

export type RowMappings = Readonly<Record<string, RowMapping>>;

/** The rows that keys stand for. */
export class MappedRows {
  private readonly sources: ReadonlyMap<string, RowSource>;
  private readonly builtFrom: Pick<DataSource, 'driver' | 'entityMetadatas'>;

  /** @throws {LockConfigurationError} an entity is not the data source's, or can't be found by one value. */
  constructor(
    private readonly strategy: string,
    dataSource: DataSource,
    resources: RowMappings,
  ) {
    this.builtFrom = { driver: dataSource.driver, entityMetadatas: dataSource.entityMetadatas };
    this.sources = new Map(
      Object.entries(resources).map(([resource, mapping]) => {
        const source = sourceOf(dataSource, mapping);
        if (typeof source !== 'string') return [resource, source];
        const message = `resources: { ${resource}: … } of typeormLock() can't work: ${source}.`;
        throw new LockConfigurationError(message, { strategy });
      }),
    );
  }

  /** Each `initialize()` builds new metadata. Another driver means that a proxy stands for another tenant now. */
  isOutdatedBy({ driver, entityMetadatas }: DataSource): boolean {
    return entityMetadatas !== this.builtFrom.entityMetadatas && driver === this.builtFrom.driver;
  }

  /**
   * The row that a key stands for, with one name for it however its value was written: `stock:042` is `stock:42`. Undefined
   * if the resource isn't mapped.
   *
   * @throws {LockKeyError} the key has not exactly one segment after the resource, or one that the column or its transformer can't take.
   */
  targetOf(key: string): { readonly row: MappedRow; readonly name: string } | undefined {
    const resource = resourceOf(key);
    const source = this.sources.get(resource);
    if (source === undefined) return undefined;
    const segment = key.slice(resource.length + 1);
    const value = segment === '' || segment.includes(':') ? undefined : this.valueIn(key, source, segment);
    if (value !== undefined) return { row: rowOf(source, value), name: `${resource}:${value}` };
    throw new LockKeyError(
      `The key "${key}" can't be locked: it must be "${resource}:<${source.property}>", with a value that the column can ` +
        'have. Check the value before it is locked.',
      { key, strategy: this.strategy },
    );
  }

  /** Why no key of a template names a row. Undefined if one may, or if the resource isn't mapped. */
  whyNeverLocked(template: string): string | undefined {
    const resource = resourceOf(template);
    const source = this.sources.get(resource);
    if (source === undefined || mayBeValue(template.slice(resource.length + 1), source.type))
      return undefined;
    return (
      `typeormLock() maps "${resource}" to rows of ${source.reader.metadata.name}, so the key must be "${resource}:<${source.property}>". ` +
      'For a lock without that row, begin the key with another word.'
    );
  }

  private valueIn(key: string, source: RowSource, segment: string): string | undefined {
    const text = unescapeSegment(segment);
    if (!source.hasTransformer) return source.read(text);
    let cause: unknown;
    try {
      const value = source.read(text);
      if (value !== undefined) return value;
    } catch (error) {
      // A transformer that expects an object fails on text with a TypeError. Other errors may be the application's own validation.
      if ((error as Error | undefined)?.name !== 'TypeError') throw error;
      cause = error;
    }
    throw new LockKeyError(
      `The key "${key}" can't be locked: its value must be one that the column can have, so check it before it is locked. If it is ` +
        `valid: ${source.reader.metadata.name}.${source.property} has a transformer, whose to() must turn that text into a string or ` +
        'number. If the id has another form, such as an object or a prefix, leave the entity out of resources.',
      { key, strategy: this.strategy, cause },
    );
  }
}

export interface MappedRow extends LockedRow {
  readonly property: string;
  readonly read: ColumnValueReader;
  readonly reader: RowReader;
}

type RowSource = Omit<MappedRow, 'value'> & { readonly type: string; readonly hasTransformer: boolean };

/** Whether the part of a template behind its resource can become a value of a column's type. */
function mayBeValue(part: string, type: string): boolean {
  const fixed = part.replace(/<[^>]*>/g, '');
  if (part === '' || fixed.includes(':')) return false;
  if (fixed === part) return readerOf(type)?.(unescapeSegment(part)) !== undefined;
  return TEXTS.has(type) || (type === 'uuid' ? /^[-\da-f]*$/i : /^[-\d.]*$/).test(fixed);
}

/** Member by member, because every call comes here, and a spread is slower. */
function rowOf(
  { property, tablePath, column, isNumber, blocksReferences, read, reader }: RowSource,
  value: string,
): MappedRow {
  return { property, tablePath, column, isNumber, blocksReferences, read, reader, value };
}

/** How to find the rows of an entity, or why one value can't. */
function sourceOf(dataSource: DataSource, mapping: RowMapping): RowSource | string {
  const { entity, blocksReferences } = mapping;
  if (!dataSource.hasMetadata(entity)) return 'it is no entity of this data source';
  if (blocksReferences === false && dataSource.options.type !== 'postgres') {
    return 'only PostgreSQL can lock a row without blocking the rows that refer to it';
  }
  const metadata = dataSource.getMetadata(entity);
  const { name, tablePath } = metadata;
  const column = uniqueColumn(metadata, mapping.property);
  if (typeof column === 'string') return column;
  const property = column.propertyPath;
  const read = columnValueReader(column);
  if (read === undefined) {
    return `${name}.${property} can't be named by a segment of a key: integers, decimals, strings, UUIDs and enums can`;
  }
  const escape = (part: string): string => dataSource.driver.escape(part);
  return {
    property,
    tablePath: tablePath.split('.').map(escape).join('.'),
    column: escape(column.databaseName),
    isNumber: INTEGERS.has(typeName(column)) || DECIMALS.has(typeName(column)),
    blocksReferences,
    read,
    reader: new RowReader(dataSource, metadata),
    type: typeName(column),
    hasTransformer: column.transformer !== undefined,
  };
}

type Column = EntityMetadata['columns'][number];

/** The column by which one value finds one row, or why there is none. */
function uniqueColumn(metadata: EntityMetadata, property: string | undefined): Column | string {
  const { name, primaryColumns, uniques, indices } = metadata;
  if (property === undefined) {
    if (primaryColumns.length === 1) return primaryColumns[0];
    return `${name} has a primary key of ${primaryColumns.length} columns, and one value must find the row`;
  }
  const column = metadata.findColumnWithPropertyPath(property);
  if (column === undefined) return `${name} has no property "${property}"`;
  const keys = [
    { columns: primaryColumns },
    ...uniques,
    ...indices.filter(({ isUnique, where }) => isUnique && where === undefined),
  ];
  const isUnique = keys.some(({ columns }) => columns.length === 1 && columns[0] === column);
  return isUnique ? column : `${name}.${property} is not unique, and one value must find the row`;
}

/** Reads a segment of a key as the column's value, in one form for each value. Undefined: it can't be one. */
type ColumnValueReader = (text: string) => string | undefined;

/**
 * How to read values of a column. The database must never do this: MariaDB takes `1abc` for 1 and locks another row.
 *
 * @returns undefined for a column that no segment can name.
 */
export function columnValueReader(column: Column): ColumnValueReader | undefined {
  const read = readerOf(typeName(column));
  if (read === undefined || column.transformer === undefined) return read;
  const transformers = [column.transformer].flat();
  return (text) => {
    const value = read(text);
    if (value === undefined) return undefined;
    const stored = transformers.reduce<unknown>((last, transformer) => transformer.to(last), value);
    // Read again, because a number stands in the statement without quotes.
    return ['string', 'number', 'bigint'].includes(typeof stored) ? read(String(stored)) : undefined;
  };
}

function readerOf(type: string): ColumnValueReader | undefined {
  if (DECIMALS.has(type)) return readDecimal;
  if (INTEGERS.has(type)) return (text) => (/^-?\d{1,20}$/.test(text) ? BigInt(text).toString() : undefined);
  if (type === 'uuid') return (text) => (UUID.test(text) ? text.toLowerCase() : undefined);
  return TEXTS.has(type) ? (text) => text : undefined;
}

function readDecimal(text: string): string | undefined {
  const [, sign, whole, fraction = ''] = /^(-?)(\d{1,64})(\.\d{1,64})?$/.exec(text) ?? [];
  if (whole === undefined) return undefined;
  const value = `${BigInt(whole)}${fraction.replace(/\.?0+$/, '')}`;
  return value === '0' ? value : `${sign}${value}`;
}

function typeName({ type }: Column): string {
  if (type === Number) return 'integer';
  if (type === String) return 'varchar';
  return typeof type === 'string' ? type : '';
}

const UUID = /^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$/i;

const INTEGERS: ReadonlySet<string> = new Set([
  ...['tinyint', 'smallint', 'mediumint', 'int', 'integer', 'bigint'],
  ...['int2', 'int4', 'int8'],
]);

const DECIMALS: ReadonlySet<string> = new Set(['numeric', 'decimal', 'dec', 'fixed']);

const TEXTS: ReadonlySet<string> = new Set([
  ...['varchar', 'character varying', 'char', 'character', 'nvarchar', 'national varchar', 'nchar'],
  ...['text', 'citext', 'tinytext', 'mediumtext', 'longtext', 'enum', 'simple-enum'],
]);
