/**
 * Records how each `joinAndSelect()` of a query builder loads a relation, so that a locked call can read the relation again with the same
 * condition (`load-recorder.ts`). The library can't repeat the condition, and so can't reload the collection, in these cases:
 *
 * - `where()` refers to the joined table.
 * - The query has a `groupBy()`, or joins through a subquery.
 * - The join's condition names a column with a custom type, or does more than compare the joined columns with constants.
 */
import { inspect } from 'node:util';
import { Utils } from '@mikro-orm/core';
import { queryOf, type Data, type Join, type Query } from '../../private-members.js';
import { isInline } from '../entity-state.js';
import { copyCondition, isBlank, isRequired, recordHintTree } from './load-recorder.js';

/** Records the joins of a query builder. Call this before the query runs, because MikroORM then rewrites the conditions. */
export function recordJoins(builder: {
  getQuery(): string;
}): ((entities: readonly object[]) => void) | undefined {
  const query = queryOf(builder);
  if (query.populate.length === 0) return undefined;
  const hints = [...query.populate];
  const joins = Object.values(query.joins).map((join) => ({
    join,
    path: (join.path ?? '').replace(/^[^.]*\.|\[\w*]/g, ''),
    where: mayLeaveOut(query, join) ? undefined : conditionOf(join, join.cond),
  }));
  return (entities) => {
    const words = new Set(builder.getQuery().match(/\w+/g));
    const leftOut = joins.flatMap(({ join: { alias, prop }, path }) => {
      const { comparableProps = [], props = [] } = prop.targetMeta ?? {};
      const columns = [...comparableProps, ...props.filter(({ formula, lazy }) => formula && !lazy)].filter(
        (each) => !isInline(each) && !(each.embedded && each.object),
      );
      const missing = columns.filter(({ fieldNames = [] }) => !words.has(`${alias}__${fieldNames[0]}`));
      return missing.some(({ primary }) => primary) ? [] : missing.map(({ name }) => `${path}.${name}`);
    });
    recordHintTree(entities, hints, (hint, path) => {
      const conditions = joins.filter((each) => each.path === path).map(({ where }) => where);
      const [own, ...others] = conditions.filter((each) => !isBlank(each));
      const isUnknown = conditions.length === 0 || conditions.includes(undefined) || others.length > 0;
      const exclude = leftOut
        .filter((each) => each.startsWith(`${path}.`) && !joins.some((join) => join.path === each))
        .map((each) => hint.field + each.slice(path.length));
      // The rest of this callback describes how the join has loaded its relation, so that a locked call can repeat the load.
      // - `isPlain` leaves out nested joins that have a condition, because each of those is described separately.
      // - `filters` is false, because a query builder doesn't apply MikroORM's filters by itself.
      const isPlain = ({ field }: typeof hint): boolean =>
        joins.every(
          (each) => !each.path.startsWith(`${path}.${field}`) || (each.where && isBlank(each.where)),
        );
      const where = own && !isUnknown ? { [hint.field]: own } : undefined;
      const join = joins.findLast((each) => each.path === path)?.join;
      return {
        schema: (join && schemaOfJoin(join)) ?? query.schema,
        hint: { ...hint, children: hint.children?.filter(isPlain) },
        filters: false,
        isUnknown,
        exclude,
        where,
      };
    });
  };
}

/** Returns the schema that was passed to a join, or undefined if the join just has the schema of its entity. */
function schemaOfJoin({ schema, prop }: Join): string | undefined {
  return schema === prop.targetMeta?.schema ? undefined : schema;
}

/**
 * Returns a join's condition with the alias removed from its keys. Returns undefined unless the condition only compares plain columns of
 * the joined entity with plain values.
 */
function conditionOf(join: Join, condition: object): Data | undefined {
  const isPlain = (value: unknown): boolean =>
    Array.isArray(value) || Utils.isPlainObject(value)
      ? Object.values(value).every(isPlain)
      : Object(value) !== value || value instanceof Date;
  const parts = Reflect.ownKeys(condition).map((key): readonly [string, unknown] | undefined => {
    const value: unknown = Reflect.get(condition, key);
    if (key === '$and' || key === '$or') {
      const inner = (value as object[]).map((each) => conditionOf(join, each));
      return inner.includes(undefined) ? undefined : [key, inner];
    }
    const column = join.prop.targetMeta?.props.find(({ name }) => key === `${join.alias}.${name}`);
    return column && !column.customType && isPlain(value) ? [column.name, copyCondition(value)] : undefined;
  });
  return parts.every((each) => each !== undefined) ? Object.fromEntries(parts) : undefined;
}

/**
 * Whether other parts of a query may remove rows from a joined collection. For example, `where()` may if it names the join's alias or one
 * of its columns.
 */
function mayLeaveOut({ joins, cond, groupBy }: Query, join: Join): boolean {
  const text = inspect(cond, { depth: 12, maxStringLength: null, maxArrayLength: null });
  const words = new Set(text.replace(/["`]/g, '').match(/(?<![\w.])\w+/g));
  const isNamed = ({ alias, prop }: Join): boolean =>
    words.has(alias) ||
    prop.targetMeta?.props.some(({ fieldNames = [] }) => fieldNames.some((each) => words.has(each))) === true;
  const dropsOwner = ({ type, cond: own, subquery, prop }: Join): boolean =>
    type.includes('inner') && (!isBlank(own) || subquery !== undefined || !isRequired(prop));
  const below = Object.values(joins).filter(({ path }) => path?.startsWith(`${join.path}.`) ?? true);
  return (
    groupBy.length > 0 ||
    join.subquery !== undefined ||
    [join, ...below].some(isNamed) ||
    below.some(dropsOwner)
  );
}
