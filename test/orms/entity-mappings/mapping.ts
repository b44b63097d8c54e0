/** Generates a mapping of four entities: a shelf has books, tags and a sign. Their keys, columns, filters and classes vary. */
import { randomBytes } from 'node:crypto';
import { EntitySchema, Type, Utils } from '@mikro-orm/core';
import type { Random } from '../../support/random';

export type Row = Record<string, unknown>;
export type Kind = new () => Row;

const IS_7 = !Utils.getORMVersion().startsWith('6.');

class Boxed {
  readonly #text: string;

  constructor(text: string) {
    this.#text = text;
  }

  toString() {
    return this.#text;
  }
}

class BoxedType extends Type<Boxed | string, string> {
  override convertToDatabaseValue = (value: Boxed | string) => value?.toString();
  override convertToJSValue = (value: string) => new Boxed(value.toString());
  override getColumnType = () => 'varchar(20)';
}

/** Sends another text each time, as encryption with a random IV does. */
class SaltedType extends Type<string, string> {
  override convertToDatabaseValue = (value: string) => `${randomBytes(4).toString('hex')}:${value}`;
  override convertToJSValue = (value: string) => value.slice(9);
  override getColumnType = () => 'varchar(40)';
}

/** Per kind of key: its properties, and the key with a number. */
const KEYS: Record<string, [Record<string, object>, (n: number) => Row]> = {
  integer: [{ id: { type: 'integer', autoincrement: false } }, (id) => ({ id })],
  bigint: [{ id: { type: 'bigint', autoincrement: false } }, (n) => ({ id: 2n ** 60n + BigInt(n) })],
  text: [{ id: { type: 'string', length: 20 } }, (n) => ({ id: `it's ${n}?` })],
  uuid: [{ id: { type: 'uuid' } }, (n) => ({ id: `abcdef00-0000-4000-8000-00000000000${n}` })],
  composite: [
    { id: { type: 'integer' }, part: { type: 'string', length: 9 } },
    (n) => ({ id: n % 2, part: `p${n}` }),
  ],
  custom: [{ id: { type: BoxedType } }, (n) => ({ id: new Boxed(`k${n}`) })],
};

/** Per kind of column: its options, and a value that differs by a number. */
function columnsWith(place: Kind): Record<string, [object, (n: number) => unknown]> {
  const embedded = { kind: 'embedded', entity: () => place };
  const placeOf = (n: number) => ({ zip: n, city: 'x', since: new Date(n * 1_000) });
  return {
    text: [{ type: 'string' }, (n) => `t${n}`],
    flag: [{ type: 'boolean' }, (n) => n > 50],
    large: [{ type: 'bigint' }, (n) => 2n ** 60n + BigInt(n)],
    price: [{ type: 'decimal', precision: 9, scale: 2 }, (n) => `${n}.5`],
    rounded: [{ type: 'Date', length: 0 }, (n) => new Date(1e12 + n * 2_000 + 321)],
    exact: [{ type: 'Date', length: 3 }, (n) => new Date(1e12 + n)],
    bytes: [{ type: 'blob' }, (n) => Buffer.from([n, 255])],
    list: [{ type: 'string[]' }, (n) => ['a', `b${n}`]],
    json: [{ type: 'json' }, (n) => ({ zebra: [{ long: n, a: null }], b: 'x' })],
    boxed: [{ type: BoxedType }, (n) => new Boxed(`b${n}`)],
    salted: [{ type: SaltedType }, (n) => `s${n}`],
    inline: [embedded, placeOf],
    object: [{ ...embedded, object: true }, placeOf],
    objects: [{ ...embedded, array: true }, (n) => [placeOf(n)]],
    lazy: [{ type: 'text', lazy: true }, (n) => `l${n}`],
    empty: [{ type: 'string', nullable: true }, (n) => (n > 50 ? 'filled' : undefined)],
  };
}

export function generateMapping(random: Random, seed: number) {
  const classOf = (name: string, base: object = class {}) =>
    Object.defineProperty(class extends (base as Kind) {}, 'name', { value: `${name}${seed}` }) as Kind;
  const place = classOf('Place');
  const all = columnsWith(place);
  /** The hooks that have run. */
  const events: string[] = [];

  const hasHeirs = random.oneIn(3);
  // On MySQL, MikroORM 6 can't insert rows of two subclasses with a version.
  const hasVersion = (name: string) => random.oneIn(3) && !(hasHeirs && name === 'Book');

  const entity = (name: string) => {
    const [keyKind, columns] = [
      random.pick(Object.keys(KEYS)),
      Object.keys(all).filter(() => random.oneIn(4)),
    ];
    const [keys, keyOf] = KEYS[keyKind];
    const valuesOf = (n: number): Row => ({
      n,
      ...Object.fromEntries(columns.map((each) => [each, all[each][1](n)])),
    });
    const properties = {
      ...Object.fromEntries(
        Object.entries(keys).map(([key, options]) => [key, { ...options, primary: true }]),
      ),
      ...Object.fromEntries(columns.map((each) => [each, { ...all[each][0] }])),
      ...(hasVersion(name) && { version: { type: 'integer', version: true } }),
      ...(random.oneIn(3) && {
        twice: {
          type: 'integer',
          formula: (alias: unknown) =>
            IS_7 ? `${(alias as { n: string }).n} * 2` : `${alias as string}.n * 2`,
        },
      }),
      n: { type: 'integer' },
      owner: { type: 'string' },
      gone: { type: 'boolean' },
    };
    const filters = {
      mine: { name: 'mine', cond: ({ owner }: Row) => ({ owner }) },
      live: { name: 'live', cond: { gone: false }, default: random.oneIn(2) },
    };
    const hooks = Object.fromEntries(
      ['onInit', 'onLoad'].map((event) => [event, [() => events.push(`${event} ${name}`)]]),
    );
    const rowOf = (n: number, more?: Row): Row => ({
      ...keyOf(n),
      ...valuesOf(n),
      owner: 'ann',
      gone: false,
      ...more,
    });
    const kind = classOf(name);
    const schema = (relations: object, more?: object) =>
      new EntitySchema({
        class: kind,
        properties: { ...properties, ...relations },
        filters,
        hooks,
        ...more,
      } as never);
    return {
      kind,
      keyOf,
      valuesOf,
      rowOf,
      schema,
      text: `${name}(${keyKind}: ${Object.keys(properties).join(' ')})`,
    };
  };

  const [shelf, book, tag, sign] = ['Shelf', 'Book', 'Tag', 'Sign'].map(entity);
  const heirs = hasHeirs ? ['Novel', 'Atlas'].map((name) => classOf(name, book.kind)) : [];
  const [novel = book.kind, atlas = book.kind] = heirs;
  const schemas = [
    new EntitySchema({
      class: place,
      embeddable: true,
      properties: { zip: { type: 'integer' }, city: { type: 'string' }, since: { type: 'Date' } },
    }),
    shelf.schema({
      books: { kind: '1:m', entity: () => book.kind, mappedBy: 'shelf' },
      tags: { kind: 'm:n', entity: () => tag.kind, owner: true },
      sign: { kind: '1:1', entity: () => sign.kind, mappedBy: 'shelf', nullable: true },
    }),
    book.schema(
      {
        shelf: { kind: 'm:1', entity: () => shelf.kind },
        tag: { kind: 'm:1', entity: () => tag.kind, nullable: true, ref: random.oneIn(2) },
      },
      hasHeirs ? { discriminatorColumn: 'sort', abstract: true } : {},
    ),
    tag.schema({}),
    sign.schema({ shelf: { kind: '1:1', entity: () => shelf.kind, owner: true, inversedBy: 'sign' } }),
  ];
  for (const heir of heirs) {
    const properties = { [`of${heir.name}`]: { type: 'integer', nullable: true } };
    schemas.push(
      new EntitySchema({
        class: heir,
        extends: IS_7 ? book.kind : book.kind.name,
        discriminatorValue: heir.name,
        properties,
      } as never),
    );
  }
  const config = {
    forceUndefined: random.oneIn(5),
    loadStrategy: random.pick(['joined', 'select-in'] as const),
  };
  const text = [shelf.text, book.text, tag.text, sign.text, atlas.name, JSON.stringify(config)].join('\n');
  return { shelf, book, tag, sign, novel, atlas, schemas, config, events, text };
}

export type Mapping = ReturnType<typeof generateMapping>;
