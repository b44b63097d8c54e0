/**
 * The refresh over the two mappings of tenants: a shared entity with relations into a tenant's schema, and a key column that relations
 * share. Each load meets seeded writes. The yardstick is the same load in a new request.
 */
import { Collection, EntitySchema, MikroORM, RequestContext, Utils, wrap } from '@mikro-orm/core';
import type { EntityManager } from '@mikro-orm/postgresql';
import { mikroOrmTransactions } from 'nestjs-distributed-lock/mikro-orm';
import { startWithOrm, type OrmApplication } from '../../support/orms/orm-application';
import { mikroOrmOptions } from '../../support/orms/orms';
import { Random } from '../../support/random';
import { sharedPostgres } from '../../support/servers/shared-server';
import { LockBench } from '../../support/typeorm/lock-bench';

const IS_7 = !Utils.getORMVersion().startsWith('6.');

class Row {
  id!: number;
  name!: string;
}
class Host extends Row {}
class Guest extends Row {
  org!: number;
}
class Seat extends Row {
  org!: number;
  hall!: Hall;
  guest?: Guest | null;
}
class Hall extends Row {
  host?: Host | null;
  parent?: Hall | null;
  wings = new Collection<Hall>(this);
  seats = new Collection<Seat>(this);
}

const key = () => ({ type: 'integer', primary: true, autoincrement: false }) as const;
const row = () => ({ id: key(), name: { type: 'string' } }) as const;
const schemas = () => [
  new EntitySchema({ class: Host, schema: '*', properties: row() }),
  new EntitySchema({ class: Guest, schema: '*', properties: { ...row(), org: key() } }),
  new EntitySchema({
    class: Seat,
    schema: '*',
    properties: {
      ...row(),
      org: key(),
      hall: { kind: 'm:1', entity: () => Hall },
      guest: { kind: 'm:1', entity: () => Guest, nullable: true, joinColumns: ['guest_id', 'org'] },
    },
  }),
  new EntitySchema({
    class: Hall,
    schema: 'shared',
    properties: {
      ...row(),
      host: { kind: 'm:1', entity: () => Host, nullable: true },
      parent: { kind: 'm:1', entity: () => Hall, nullable: true },
      wings: { kind: '1:m', entity: () => Hall, mappedBy: 'parent' },
      seats: { kind: '1:m', entity: () => Seat, mappedBy: 'hall' },
    },
  }),
];

const tablesIn = (schema: string) => `
  CREATE TABLE ${schema}.host AS SELECT id, '${schema}' AS name FROM generate_series(1, 2) id;
  CREATE TABLE ${schema}.guest AS SELECT *, 1 AS org FROM ${schema}.host;
  CREATE TABLE ${schema}.seat (id int, org int DEFAULT 1, name text DEFAULT '${schema}', hall_id int, guest_id int);`;

const ROWS = `DELETE FROM shared.hall; DELETE FROM a.seat; DELETE FROM public.seat;
  INSERT INTO shared.hall VALUES (1, 'empty', NULL, NULL), (2, 'used', 1, NULL), (3, 'wing', 1, NULL);
  INSERT INTO a.seat (id, hall_id, guest_id) VALUES (1, 2, NULL), (2, 2, 1), (3, 3, 1);
  INSERT INTO public.seat (id, hall_id) VALUES (7, 1), (8, 2), (9, 3)`;

const WRITES = [
  'INSERT INTO a.seat (id, hall_id, guest_id) VALUES (4, 1, 2), (5, 2, 2)',
  'UPDATE a.seat SET guest_id = 2 WHERE id = 1',
  'UPDATE a.seat SET guest_id = NULL WHERE id = 2',
  'UPDATE shared.hall SET host_id = 2',
  'UPDATE shared.hall SET parent_id = 1 WHERE id = 3',
];

type Load = (em: EntityManager, id: number) => Promise<Hall>;

const schema = 'a';
const find =
  (options: object = {}): Load =>
  (em, id) =>
    em.findOneOrFail(Hall, id, { schema, strategy: 'select-in', ...options });
const then =
  (load: Load, more: (hall: Hall, em: EntityManager) => unknown): Load =>
  async (em, id) => {
    const hall = await load(em, id);
    await more(hall, em);
    return hall;
  };
const seats = { populate: ['seats'] };

const LOADS: Record<string, Load> = {
  'no relation': find(),
  populate: find({ populate: ['seats.guest', 'host'] }),
  'a shared entity between': find({ populate: ['wings.seats'] }),
  'fields with the guest': find({ fields: ['seats.guest', 'seats.hall'] }),
  'fields without the guest': find({ fields: ['seats.hall'] }),
  'a flush since': then(find(seats), (hall, em) => {
    for (const seat of hall.seats) if (seat.id === 1) seat.name = 'renamed';
    return em.flush();
  }),
  'populate()': then(find(), (hall, em) => em.populate(hall, ['seats'], { schema })),
  'refresh()': then(find({ exclude: ['host'] }), (hall, em) =>
    em.refresh(hall, { exclude: ['host'], populate: ['seats'], schema, strategy: 'select-in' }),
  ),
  'matching()': then(find(), (hall) => hall.seats.matching({ schema, store: true })),
  'another em.schema since': async (em, id) => {
    em.schema = schema;
    return find({ ...seats, schema: undefined })(em, id).finally(() => (em.schema = 'public'));
  },
  'joinAndSelect()': async (em, id) => {
    const builder = em.createQueryBuilder(Hall, 'h').select(['id', 'name']).where({ id });
    return (await builder.leftJoinAndSelect('h.seats', 's', {}, undefined, schema).getResultList())[0];
  },
  // MikroORM 6 itself joins the wrong schema.
  ...(IS_7 && {
    'a join': find({ ...seats, strategy: 'joined' }),
    'a join with a condition': find({ ...seats, strategy: 'joined', populateWhere: { seats: { org: 1 } } }),
  }),
};

function viewOf(hall: Hall): object {
  const show = (each?: Row | null) => (each ? `${each.id} ${each.name}` : null);
  return {
    host: hall.host ? `${wrap(hall.host).getSchema()}.${show(hall.host)}` : null,
    seats: hall.seats
      .getItems(false)
      .map((seat) => `${show(seat)}: ${show(seat.guest)}`)
      .sort(),
    wings: hall.wings.getItems(false).map(viewOf),
  };
}

describe.each([false, true])(
  `tenants on MikroORM ${Utils.getORMVersion()}, forceUndefined: %s`,
  (forceUndefined) => {
    const bench = new LockBench();
    const sql = (text: string) => bench.dataSource.query(text);
    let orm: MikroORM;
    let app: OrmApplication;

    beforeAll(async () => {
      await bench.open(sharedPostgres);
      await sql(`CREATE SCHEMA a; CREATE SCHEMA shared; ${tablesIn('a')} ${tablesIn('public')}
      CREATE TABLE shared.hall (id int, name text, host_id int, parent_id int)`);
      orm = await MikroORM.init(mikroOrmOptions(bench.server.url, { entities: schemas(), forceUndefined }));
      app = await startWithOrm(
        { transactions: mikroOrmTransactions() },
        { providers: [{ provide: MikroORM, useValue: orm }] },
      );
    });
    afterAll(async () => {
      await app.module.close();
      await orm.close();
      await bench.close();
    });

    it.each(Object.entries(LOADS))(
      'shows the method what a new load finds, after %s',
      async (_name, load) => {
        const em = orm.em as EntityManager;
        const random = new Random(Number(process.env['SEED'] ?? 1));
        const some = () => WRITES.filter(() => random.oneIn(2));
        for (const writes of [[], WRITES, some(), some()]) {
          for (const id of [1, 2]) {
            await sql(ROWS);
            await RequestContext.create(em, async () => {
              const hall = await load(em, id);
              for (const write of writes) await sql(write);
              const fresh = () => RequestContext.create(em, () => load(em, id).then(viewOf));
              const expected = await fresh();
              const seen = await app.locks.run('hall', () => viewOf(hall), { transaction: true });
              await em.flush();
              expect([id, writes, seen, await fresh()]).toEqual([id, writes, expected, expected]);
            });
          }
        }
      },
    );
  },
);
