/** The tables that the tools of Prisma and Drizzle make from a page's models. Those tools are not installed here. */
import { getTableConfig, type PgTable } from 'drizzle-orm/pg-core';
import { blocksOf, loaderOf, snippetsOf } from './page';

/** The SQL of each column, by table. */
export type Tables = Record<string, string[]>;

const column = (name: string, type: string, isRequired: boolean, isKey: boolean, value?: string) =>
  [
    name,
    type,
    isRequired && 'NOT NULL',
    isKey && 'PRIMARY KEY',
    value && `DEFAULT ${value.replaceAll('"', "'")}`,
  ]
    .filter(Boolean)
    .join(' ');

/** The SQL type of a field without `@db`. Prisma 8 names a storage type in brackets. */
const storageOf = (type: string) =>
  type === 'String' ? 'text' : type.replace(/^String\(storage: (\w+), length: (\d+)\)/, '$1($2)');

export function prismaTablesOf(pages: readonly string[]): Tables {
  const schema = pages.flatMap((page) => blocksOf(page, 'prisma')).join('');
  const tables = [...schema.matchAll(/^model (\w+) \{(.*?)^\}/gms)].map(([, model, fields]) => [
    /@@map\("(\w+)"\)/.exec(fields)?.[1] ?? model,
    [...fields.matchAll(/^ {2}(\w+) +(\w+(?:\(.*?\))?\??)(.*)/gm)].map(([, name, type, rest]) =>
      column(
        name,
        (/@db\.(\S+)/.exec(rest)?.[1] ?? storageOf(type)).toLowerCase(),
        !type.endsWith('?'),
        rest.includes('@id'),
        /@default\((.*?)\)/.exec(rest)?.[1],
      ),
    ),
  ]);
  return Object.fromEntries(tables) as Tables;
}

/** Reads only the files that the pages' `drizzle.config.ts` names. */
export function drizzleTablesOf(pages: readonly string[]): Tables {
  const load = loaderOf(pages);
  const { schema } = load('./drizzle.config')['default'] as { schema: string };
  const isSchema = new RegExp(`^${schema.replaceAll('.', '\\.').replace('*', '.*')}$`);
  const tables = pages
    .flatMap(snippetsOf)
    .flatMap(({ file = '' }) => (isSchema.test(`./src/${file}`) ? [file.replace(/\.ts$/, '')] : []))
    .flatMap((file) => Object.values(load(`./${file}`)))
    .map((table) => getTableConfig(table as PgTable))
    .map(({ name, columns }) => [
      name,
      columns.map((each) =>
        column(each.name, each.getSQLType(), each.notNull, each.primary, JSON.stringify(each.default)),
      ),
    ]);
  return Object.fromEntries(tables) as Tables;
}

export function statementsOf(tables: Tables): readonly string[] {
  return Object.entries(tables).map(([name, columns]) => `CREATE TABLE "${name}" (${columns.join()})`);
}
