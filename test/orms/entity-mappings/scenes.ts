/** The rows of a generated mapping, the ways to load them, and what another writer may do to them. */
import { Collection, Reference, Utils, wrap } from '@mikro-orm/core';
import type { EntityManager } from '@mikro-orm/postgresql';
import type { Kind, Mapping, Row } from './mapping';

const itemsOf = (entity: Row, name: string) => entity[name] as Collection<Row>;

const create = (em: EntityManager, kind: Kind, data: Row) => em.create(kind, data) as Row;

/** Returns the entities that it has inserted. */
export async function fill(em: EntityManager, { shelf, book, tag, sign, novel, atlas }: Mapping) {
  for (const { kind } of [book, sign, shelf, tag]) await em.nativeDelete(kind, {}, { filters: false });
  const variants = [{}, {}, { owner: 'bob' }, { gone: true }, {}];
  const tags = variants.map((more, index) => create(em, tag.kind, tag.rowOf(index + 1, more)));
  const shelves = [1, 2].map((n) =>
    create(em, shelf.kind, shelf.rowOf(n, { tags: n === 1 ? tags.slice(0, 4) : [] })),
  );
  const books = variants.map((more, index) =>
    create(
      em,
      index === 1 ? atlas : novel,
      book.rowOf(index + 1, { ...more, shelf: shelves[0], tag: tags[index === 4 ? 3 : index] }),
    ),
  );
  itemsOf(shelves[0], 'books').add(books);
  const signs = [create(em, sign.kind, sign.rowOf(1, { shelf: shelves[0] }))];
  await em.flush();
  return { tags, shelves, books, signs };
}

type Write = (rows: Awaited<ReturnType<typeof fill>>, mapping: Mapping, em: EntityManager) => unknown;

/** `assign()` refuses the object of a custom type. */
function change(em: EntityManager, entity: Row, { boxed, ...others }: Row): void {
  Object.assign(em.assign(entity, others), boxed !== undefined && { boxed });
}

export const WRITES: Record<string, Write> = {
  'changes the shelf': ({ shelves }, { shelf }, em) => change(em, shelves[0], shelf.valuesOf(61)),
  'changes a book': ({ books }, { book }, em) => change(em, books[1], book.valuesOf(62)),
  'changes a tag': ({ tags }, { tag }, em) => change(em, tags[0], tag.valuesOf(61)),
  'adds a book': ({ shelves, tags }, { book, atlas }, em) =>
    create(em, atlas, book.rowOf(6, { shelf: shelves[0], tag: tags[4] })),
  "adds bob's book": ({ shelves }, { book, novel }, em) =>
    create(em, novel, book.rowOf(7, { shelf: shelves[0], owner: 'bob' })),
  'moves a book': ({ books, shelves }) => (books[0]['shelf'] = shelves[1]),
  'hides a book': ({ books }) => (books[1]['gone'] = true),
  'gives ann a book': ({ books }) => (books[2]['owner'] = 'ann'),
  'deletes a book': ({ books }, _, em) => em.remove(books[4]),
  'gives a book another tag': ({ books, tags }, _, em) => em.assign(books[1], { tag: tags[4] }),
  'adds a tag': ({ shelves, tags }) => itemsOf(shelves[0], 'tags').add(tags[4]),
  'removes a tag': ({ shelves, tags }) => itemsOf(shelves[0], 'tags').remove(tags[1]),
  'deletes the sign': ({ signs }, _, em) => em.remove(signs[0]),
};

type Load = (em: EntityManager, mapping: Mapping) => Promise<Row>;

const find =
  (options: () => object): Load =>
  (em, { shelf }) =>
    em.findOneOrFail(shelf.kind, shelf.keyOf(1), options());
const later =
  (more: (shelf: Row, em: EntityManager) => Promise<unknown>): Load =>
  async (em, mapping) => {
    const shelf = await find(() => ({}))(em, mapping);
    return more(shelf, em).then(() => shelf);
  };
const query = (em: EntityManager, { shelf }: Mapping) =>
  em.createQueryBuilder(shelf.kind, 's').select('*').where(shelf.keyOf(1));
const first = async (builder: { getResultList(): Promise<unknown[]> }) =>
  (await builder.getResultList())[0] as Row;
const all = () => ({ populate: ['books.tag', 'tags'] });

export const LOADS: Record<string, Load> = {
  alone: find(() => ({})),
  populate: find(all),
  // With select-in and a filter, MikroORM 6.6 finds no sign.
  'one to one': find(() => ({ populate: ['sign'], strategy: 'joined' })),
  'no filters': find(() => ({ ...all(), filters: false })),
  'a filter': find(() => ({ ...all(), filters: { mine: { owner: 'ann' } } })),
  populateWhere: find(() => ({
    populate: ['books', 'tags'],
    populateWhere: { books: { owner: 'ann' }, tags: { owner: 'ann' } },
  })),
  fields: find(() => ({ fields: ['n', 'books.n', 'books.shelf', 'tags.n'] })),
  exclude: find(() => ({ populate: ['books'], exclude: ['owner', 'books.owner'] })),
  keys: find(() => ({ populate: ['tags:ref'], filters: false })),
  'load()': later((shelf) => itemsOf(shelf, 'books').load({ where: { owner: 'ann' } })),
  'matching()': later((shelf) => itemsOf(shelf, 'books').matching({ where: { owner: 'ann' }, store: true })),
  'two steps': later(async (shelf, em) => em.populate(await itemsOf(shelf, 'books').loadItems(), ['tag'])),
  'select()': (em, mapping) =>
    first(query(em, mapping).select([...Object.keys(mapping.shelf.keyOf(1)), 'n'])),
  'a join with a condition': (em, mapping) =>
    first(query(em, mapping).leftJoinAndSelect('s.books', 'b', { 'b.owner': 'ann' })),
  'a join with columns': (em, mapping) =>
    first(
      query(em, mapping).leftJoinAndSelect('s.tags', 't', {}, [...Object.keys(mapping.tag.keyOf(1)), 'n']),
    ),
  'a deeper condition': find(() => ({
    populate: ['books'],
    populateWhere: { books: { tag: { n: { $lt: 50 } } } },
    filters: false,
  })),
  'a join': (em, mapping) =>
    first(query(em, mapping).leftJoinAndSelect('s.books', 'b').leftJoinAndSelect('s.tags', 't')),
};

/** Loads whose condition can't be repeated. */
export const UNKNOWN_LOADS: Record<string, Load> = {
  'a join with raw SQL': (em, mapping) =>
    first(query(em, mapping).leftJoinAndSelect('s.tags', 't').andWhere("t.owner = 'ann'")),
  'a page of matching()': later((shelf) => itemsOf(shelf, 'books').matching({ limit: 2, store: true })),
};

/** All that code can see from a shelf, as plain data. */
export function viewOf(value: unknown, around: readonly unknown[] = []): unknown {
  if (Reference.isReference(value)) return viewOf(value.unwrap(), around);
  if (value instanceof Collection) {
    const items = value.isInitialized() ? (value.getItems() as Row[]) : undefined;
    return items && Object.fromEntries(items.map((item) => [keyOf(item), viewOf(item, around)]));
  }
  if (typeof value !== 'object' || value === null)
    return typeof value === 'bigint' ? `${value}n` : (value ?? undefined);
  const isEntity = Utils.isEntity(value);
  if (isEntity && (around.includes(value) || !wrap(value).isInitialized())) return keyOf(value);
  // A tag that has left the shelf stays loaded, so only the books of a shelf without loaded tags show theirs.
  if (isEntity && around.length > 1 && itemsOf(around[0] as Row, 'tags').isInitialized()) return keyOf(value);
  if (!isEntity && Object.keys(value).length === 0)
    return `${JSON.stringify(value)} ${value as unknown as string}`;
  const entries = Object.entries(value).map(([name, each]) => [name, viewOf(each, [...around, value])]);
  return Object.fromEntries([...entries, ...(isEntity ? [['class', value.constructor.name]] : [])]);
}

const keyOf = (entity: object) => String(wrap(entity, true).getSerializedPrimaryKey());

/** Every object and value of an entity manager, by its path. Two of these are equal only if the objects are the same. */
export function inventoryOf(em: EntityManager): Map<string, unknown> {
  const found = new Map<string, unknown>();
  const add = (path: string, value: unknown, isRoot = false): void => {
    found.set(path, value);
    if (value instanceof Collection) {
      found.set(`${path} state`, `${value.isInitialized()}`);
      value.getItems(false).forEach((item, index) => found.set(`${path}[${index}]`, item));
    } else if (typeof value === 'object' && value !== null && (isRoot || !Utils.isEntity(value, true))) {
      for (const [name, each] of Object.entries(value)) add(`${path}.${name}`, each);
    }
  };
  for (const entity of em.getUnitOfWork().getIdentityMap()) {
    const path = `${entity.constructor.name} ${keyOf(entity)}`;
    add(path, entity, true);
    found.set(
      `${path} state`,
      `${wrap(entity).isInitialized()} ${[...wrap(entity, true).__loadedProperties].sort().join()}`,
    );
  }
  return found;
}
