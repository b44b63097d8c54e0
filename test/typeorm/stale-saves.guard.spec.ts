/** On MySQL and MariaDB, a `save()` in the method's own transaction must not undo another session's change in silence. */
import { randomUUID } from 'node:crypto';
import { setTimeout as sleep } from 'node:timers/promises';
import type { Connection } from 'mysql2';
import { LockConfigurationError, outsideLocks, type LockModuleOptions } from 'nestjs-distributed-lock';
import { typeormLock, typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import {
  AfterLoad,
  Column,
  DataSource,
  Entity,
  EntitySchema,
  PrimaryColumn,
  UpdateDateColumn,
  type EntityManager,
  type EntitySchemaColumnOptions,
  type QueryRunner,
  type UpdateEvent,
} from 'typeorm';
import { startWithOrm, type OrmApplication } from '../support/orms/orm-application';
import { databasesWith, describeOnDatabases } from '../support/typeorm/lock-bench';

class Place {
  @Column({ type: 'int', default: 1 }) floor!: number;
}

@Entity({ name: 'item' })
class Item {
  @PrimaryColumn('int') id!: number;
  @Column('int') price!: number;
  @Column('int') stock = 0;
  @Column({ type: 'float', default: 0.1 }) weight!: number;
  @Column({ type: 'timestamp', default: '2020-01-01 00:00:00' }) due!: Date;
  @Column(() => Place) place!: Place;
  @UpdateDateColumn() changed!: Date;
  @Column({ type: 'varchar', nullable: true }) token!: string | null;
  @Column({ type: 'varchar', default: 'a', transformer: { from: salted, to: unsalted } }) link!: string;

  @AfterLoad()
  fill(): void {
    this.token ??= randomUUID();
  }
}

/** A second view of the table, whose setter gives each load another value. */
@Entity({ name: 'item', synchronize: false })
class SaltedItem {
  @PrimaryColumn('int') id!: number;
  @Column('int') price!: number;
  private secret = '';

  @Column('varchar')
  get token(): string {
    return this.secret;
  }

  set token(token: string) {
    this.secret = salted(token);
  }
}

/** A third view, whose setter gives another column a new value at each load. */
@Entity({ name: 'item', synchronize: false })
class StampedItem {
  @PrimaryColumn('int') id!: number;
  @Column('int') price!: number;
  @Column('varchar') token!: string;
  private left = 0;

  @Column('int')
  get stock(): number {
    return this.left;
  }

  set stock(stock: number) {
    [this.left, this.token] = [stock, randomUUID()];
  }
}

/** A fourth view, whose column `in_stock` gets the same alias as the column `stock` of a join `item_in`. */
@Entity({ name: 'item', synchronize: false })
class AliasedItem {
  @PrimaryColumn('int') id!: number;
  @Column('int') price!: number;
  @Column('int', { name: 'in_stock' }) inStock!: number;
}

/** A table with one kind of primary key. Each has two rows, whose keys a careless comparison would confuse. */
function keyedBy(name: string, key: EntitySchemaColumnOptions, ids: readonly [string, string]) {
  const columns = { id: { ...key, primary: true }, price: { type: Number }, stock: { type: Number } };
  const schema = new EntitySchema<{ id: unknown; price: number; stock: number }>({ name, columns });
  return { name, ids, schema };
}

const KEYED = [
  keyedBy('by_bigint', { type: 'bigint' }, ['9007199254740992', '9007199254740993']),
  keyedBy('by_decimal', { type: 'decimal', precision: 30, scale: 20 }, ['1', '1.00000000000000000001']),
  keyedBy('by_text', { type: 'varchar', collation: 'utf8mb4_bin' }, ["'O''é'", "'o''é'"]),
  keyedBy('by_latin', { type: 'varchar', charset: 'latin1' }, ["'a'", "'é'"]),
  keyedBy('by_enum', { type: 'enum', enum: ['a', 'b'] }, ["'a'", "'b'"]),
  keyedBy('by_day', { type: 'date' }, ["'2027-01-01'", "'2027-01-02'"]),
  keyedBy('by_time', { type: 'datetime' }, ["'2027-01-01 03:04:05'", "'2027-01-01 03:04:06'"]),
  keyedBy('by_stamp', { type: 'timestamp' }, ["'2027-01-01 03:04:05'", "'2027-01-01 03:04:06'"]),
];

/** The library compares no values of these keys, and so doesn't check their rows. */
const UNCOMPARED = [
  keyedBy('by_bytes', { type: 'binary', length: 1 }, ["x'fe'", "x'ff'"]),
  keyedBy(
    'by_offset',
    { type: 'int', transformer: { from: (id: number) => id - 1, to: (id: number) => id + 1 } },
    ['1', '2'],
  ),
];

function salted(text: string): string {
  return `${text}?${randomUUID()}`;
}

function unsalted(text?: string): string | undefined {
  return text?.split('?')[0];
}

type Work = (manager: EntityManager) => Promise<unknown>;

const SALE = 'UPDATE item SET stock = stock - 1 WHERE id = 1';
const ONE = { id: 1 };
const AUDIT = 'INSERT INTO audit VALUES (1)';
const KEYED_ENTITIES = [...KEYED, ...UNCOMPARED].map(({ schema }) => schema);
const SCHEMA = [
  'ALTER TABLE item ADD in_stock int NOT NULL DEFAULT 1',
  'CREATE TABLE audit (id int)',
  'CREATE TABLE shape LIKE item',
  'CREATE TABLE unlocked LIKE item',
  'ALTER TABLE unlocked ENGINE = MyISAM',
  'CREATE TABLE keyless LIKE item',
  'ALTER TABLE keyless DROP PRIMARY KEY, ADD INDEX (price)',
  'CREATE TABLE traveller (id int)',
  "CREATE TRIGGER travels AFTER INSERT ON traveller FOR EACH ROW SET time_zone = '+05:00'",
  'CREATE TABLE line (amount int)',
  'CREATE TRIGGER sold AFTER INSERT ON line FOR EACH ROW UPDATE item SET stock = stock - NEW.amount',
  `CREATE FUNCTION sell() RETURNS int DETERMINISTIC BEGIN ${SALE}; RETURN 1; END`,
  'CREATE VIEW selling AS SELECT sell() AS sold',
];

describeOnDatabases(
  "save() in a locked method's own transaction",
  (bench) => {
    let app: OrmApplication;
    let db: DataSource;

    async function start(options: LockModuleOptions = { strategy: typeormLock() }, more = {}): Promise<void> {
      db = await bench.openDataSource({
        more: { entities: [Item, SaltedItem, StampedItem, AliasedItem, ...KEYED_ENTITIES], ...more },
      });
      app = await startWithOrm(options, { providers: [{ provide: DataSource, useValue: db }] });
    }

    const elsewhere = <T>(sql: string): Promise<T> => outsideLocks(() => bench.dataSource.query<T>(sql));
    const stored = async (): Promise<unknown> =>
      (await elsewhere<unknown[]>('SELECT price, stock FROM item WHERE id = 1'))[0];
    const load = (manager: EntityManager): Promise<Item> => manager.findOneByOrFail(Item, ONE);
    const reprice = (manager: EntityManager, item: object): Promise<unknown> =>
      manager.save(Object.assign(item, { price: 7 }));
    const inOwn = (work: Work): Promise<unknown> => app.locks.run('item:1', () => db.transaction(work));
    const repricesAround =
      (between: Work): Work =>
      async (manager) => {
        const item = await load(manager);
        await between(manager);
        await reprice(manager, item);
      };
    const besideSale = repricesAround(() => elsewhere(SALE));

    const afterSaleAnd = (write: Work): Work =>
      repricesAround((manager) => elsewhere(SALE).then(() => write(manager)));

    /** Loads the second row of a table, lets `change` run, and saves a new price. */
    async function repriceSecond(
      { name, ids, schema }: (typeof KEYED)[number],
      change: Work,
    ): Promise<unknown> {
      await elsewhere(`DELETE FROM ${name}`);
      await elsewhere(`INSERT INTO ${name} VALUES (${ids[0]}, 1, 1), (${ids[1]}, 5, 10)`);
      return inOwn(async (manager) => {
        const row = await manager.findOneByOrFail(schema, { price: 5 });
        await change(manager);
        await manager.save(schema, Object.assign(row, { price: 7 }));
      });
    }

    /** With a query runner that calls `connect()` first, as TypeORM's manual does. */
    function byRunner(
      work: (runner: QueryRunner, connection: Connection) => Promise<unknown>,
    ): Promise<unknown> {
      return app.locks.run('item:1', async () => {
        const runner = db.createQueryRunner();
        const connection = (await runner.connect()) as Connection;
        await runner.startTransaction();
        try {
          await work(runner, connection);
          await runner.commitTransaction();
        } catch (error) {
          await runner.rollbackTransaction();
          throw error;
        } finally {
          await runner.release();
        }
      });
    }

    async function expectRefused(call: Promise<unknown>): Promise<void> {
      await expect(call).rejects.toThrow(LockConfigurationError);
      await expect(call).rejects.toThrow('would undo what another session has written to Item.stock since');
      expect(await stored()).toEqual({ price: 5, stock: 9 });
    }

    beforeAll(async () => {
      await (await bench.openDataSource({ more: { entities: [Item, ...KEYED_ENTITIES] } })).synchronize();
      for (const sql of SCHEMA) await elsewhere(sql);
    });

    beforeEach(async () => {
      for (const table of ['item', 'line', 'distributed_lock']) await elsewhere(`DELETE FROM ${table}`);
      await elsewhere('INSERT INTO item (id, price, stock) VALUES (1, 5, 10)');
    });

    afterEach(() => app.module.close());

    describe('fails the call instead of undoing a sale', () => {
      it('with typeormLock()', async () => {
        await start();
        await expectRefused(inOwn(besideSale));
      });

      it('with a lock in another store', async () => {
        await start({ transactions: typeormTransactions(), defaults: { transaction: true } });
        await expectRefused(inOwn(besideSale));
      });

      it('with a query runner that has called connect()', async () => {
        await start();
        await expectRefused(byRunner(({ manager }) => besideSale(manager)));
      });

      it('if the method catches the error', async () => {
        await start();
        await expectRefused(app.locks.run('item:1', () => db.transaction(besideSale).catch(() => undefined)));
      });

      it('after a write before the load, and after reads, savepoints and a renewal of the lock', async () => {
        await start();
        const call = app.locks.run('item:1', (lease) =>
          db.transaction(async (manager) => {
            await manager.insert(Item, { id: 2, price: 1, stock: 1 });
            await repricesAround(async () => {
              await manager.transaction((inner) => inner.count(Item));
              await lease.extend(60_000);
              await elsewhere(SALE);
            })(manager);
          }),
        );
        await expectRefused(call);
        expect(await elsewhere('SELECT * FROM item WHERE id = 2')).toEqual([]);
      });

      it('after a read with a semicolon in a value, and beside a subscriber that writes an audit row', async () => {
        await start();
        db.subscribers.push({ beforeUpdate: ({ manager }) => manager.query(AUDIT) });
        const between: Work = (manager) =>
          elsewhere(SALE).then(() => manager.countBy(Item, { token: 'a; b' }));
        await expectRefused(inOwn(repricesAround(between)));
      });

      it.each<[string, Work]>([
        ['an insert into another table', (manager) => manager.query(AUDIT)],
        ['a write with a comment', (manager) => manager.query(`/* audit */ ${AUDIT}`)],
        ['the save() of a new row', (manager) => manager.save(Item, { id: 2, price: 1, stock: 1 })],
        ['a write in a savepoint', (manager) => manager.transaction((inner) => inner.query(AUDIT))],
        ['a read of a function that might write', (manager) => manager.query('SELECT IF(0, sell(), 0)')],
      ])('after %s', async (_, write) => {
        await start();
        await expectRefused(inOwn(afterSaleAnd(write)));
      });

      it('at the last row of a loop', async () => {
        await start();
        await elsewhere('INSERT INTO item (id, price, stock) VALUES (2, 5, 10), (3, 5, 10)');
        const call = inOwn(async (manager) => {
          const items = await manager.find(Item, { order: { id: 'DESC' } });
          await elsewhere(SALE);
          for (const item of items) await reprice(manager, item);
        });
        await expectRefused(call);
        expect(await elsewhere('SELECT id FROM item WHERE price = 7')).toEqual([]);
      });

      it('after a write, if the pool has no second connection', async () => {
        await start(undefined, { poolSize: 1 });
        await expectRefused(inOwn(afterSaleAnd((manager) => manager.query(AUDIT))));
      });

      it('if the same save() also resets a row that the method has changed', async () => {
        await start();
        await elsewhere('INSERT INTO item (id, price, stock) VALUES (2, 5, 10)');
        const call = inOwn(async (manager) => {
          const changed = await manager.findOneByOrFail(Item, { id: 2 });
          await manager.update(Item, 2, { stock: 3 });
          const sold = await load(manager);
          await elsewhere(SALE);
          await manager.save([changed, sold]);
        });
        await expectRefused(call);
      });

      it('after a write, with each kind of primary key', async () => {
        await start();
        for (const table of KEYED) {
          const call = repriceSecond(table, async (manager) => {
            await elsewhere(`UPDATE ${table.name} SET stock = 9 WHERE price = 5`);
            await manager.query(AUDIT);
          });
          await expect(call).rejects.toThrow(`has written to ${table.name}.stock`);
        }
      });

      it('and names each column, also dates and those of embedded entities', async () => {
        await start();
        const change = () => elsewhere("UPDATE item SET due = '2021-01-01', placeFloor = 2");
        await expect(inOwn(repricesAround(change))).rejects.toThrow('to Item.due, Item.place.floor since');
      });
    });

    describe('stores both changes by the advice of its error', () => {
      it('to use update()', async () => {
        await start();
        await inOwn(async (manager) => {
          await load(manager);
          await elsewhere(SALE);
          await manager.update(Item, 1, { price: 7 });
        });
        expect(await stored()).toEqual({ price: 7, stock: 9 });
      });

      it.each([
        ['to lock the read', {}, { mode: 'pessimistic_write' as const }, () => elsewhere(SALE)],
        [
          'to share the key',
          {},
          undefined,
          () => outsideLocks(() => app.locks.run('item:1', () => db.query(SALE))),
        ],
        ['to map the row', { resources: { item: Item } }, undefined, () => elsewhere(SALE)],
      ])('%s', async (_, settings, lock, sell) => {
        await start({ strategy: typeormLock(settings) });
        let sale: Promise<unknown> | undefined;
        await inOwn(async (manager) => {
          const item = await manager.findOneOrFail(Item, { where: ONE, lock });
          // A sale that is not kept waiting gets the time to come first.
          await Promise.race([(sale = sell()), sleep(100)]);
          await reprice(manager, item);
        });
        await sale;
        expect(await stored()).toEqual({ price: 7, stock: 9 });
      });
    });

    describe('writes as TypeORM does', () => {
      const query = (sql: string): Work => repricesAround((manager) => manager.query(sql));
      const saves =
        (loadOddly: (manager: EntityManager) => Promise<object>): Work =>
        async (manager) =>
          reprice(manager, await loadOddly(manager));
      const builder = (manager: EntityManager) => manager.createQueryBuilder(Item, 'item');

      it.each<[string, Work, number]>([
        ['with floats, dates, a salting transformer and @AfterLoad()', saves(load), 10],
        ['with a salting setter', saves((manager) => manager.findOneByOrFail(SaltedItem, ONE)), 10],
        [
          'with a setter that stamps another column',
          saves((manager) => manager.findOneByOrFail(StampedItem, ONE)),
          10,
        ],
        [
          'if a column of a join has the alias of one of its own',
          saves((manager) =>
            manager
              .createQueryBuilder(AliasedItem, 'item')
              .leftJoinAndMapOne('item.other', Item, 'item_in', 'item_in.id = item.id')
              .getOneOrFail(),
          ),
          10,
        ],
        [
          'if a locking read may have shown it the newest row',
          repricesAround((manager) =>
            elsewhere(SALE).then(() => manager.query('SELECT * FROM item FOR UPDATE')),
          ),
          10,
        ],
        ['after its own update', query(SALE), 10],
        ['after its own trigger', query('INSERT INTO line VALUES (1)'), 10],
        ['after its own function', query('SELECT `id`, sell() FROM (SELECT 1 AS `id`) AS one'), 10],
        ['after its own function in a view', query('SELECT * FROM selling'), 10],
        ['after it has changed the time zone', query("SET time_zone = '+05:00'"), 10],
        ['after its trigger has changed the time zone', query('INSERT INTO traveller VALUES (1)'), 10],
        [
          'after a write, and a sale of another row',
          repricesAround(async (manager) => {
            await elsewhere('INSERT INTO item (id, price, stock) VALUES (2, 5, 9)');
            await manager.query(AUDIT);
          }),
          10,
        ],
        [
          'if its own writes have returned the row to its committed value',
          async (manager) => {
            await manager.query(SALE);
            await query('UPDATE item SET stock = 10')(manager);
          },
          9,
        ],
        [
          'if a column was not selected',
          saves((manager) => manager.findOneOrFail(Item, { where: ONE, select: { id: true } })),
          0,
        ],
        [
          'if the query has computed a column',
          saves((manager) => builder(manager).addSelect('3', 'item_stock').getOneOrFail()),
          3,
        ],
        [
          'if a common table expression stands for the table',
          saves((manager) => {
            const rows =
              'SELECT id, price, 3 AS stock, weight, due, placeFloor, changed, token, link FROM item';
            return builder(manager).addCommonTableExpression(rows, 'item').getOneOrFail();
          }),
          3,
        ],
        [
          'if the entity is from a savepoint that was rolled back',
          saves(async (manager) => {
            let item = {};
            const undone = manager.transaction(async (inner) => {
              await inner.query(SALE);
              item = await load(inner);
              throw new Error('undo');
            });
            return undone.then(undefined, () => item);
          }),
          9,
        ],
        [
          'if the entity is saved under the id of another row',
          saves(async (manager) => {
            await manager.insert(Item, { id: 2, price: 1, stock: 3 });
            return Object.assign(await manager.findOneByOrFail(Item, { id: 2 }), ONE);
          }),
          3,
        ],
        [
          'if a nested lock may have read the row again',
          repricesAround(async () => {
            await elsewhere(SALE);
            await app.locks.run('stock:1', () => undefined, { transaction: false });
          }),
          10,
        ],
        [
          'if both sessions set the same column',
          repricesAround(() => elsewhere('UPDATE item SET price = 6')),
          10,
        ],
      ])('%s', async (_, work, stock) => {
        await start({ transactions: typeormTransactions(), defaults: { transaction: true } });
        await inOwn(work);
        expect(await stored()).toEqual({ price: 7, stock });
      });

      it.each(['query', 'execute'] as const)(
        "after a write by %s() of the driver's connection",
        async (method) => {
          await start();
          await byRunner(({ manager }, connection) =>
            repricesAround(() => connection.promise()[method as 'query'](SALE))(manager),
          );
          expect(await stored()).toEqual({ price: 7, stock: 10 });
        },
      );

      it('after its own update, with each kind of primary key', async () => {
        await start();
        for (const table of [...KEYED, ...UNCOMPARED]) {
          await repriceSecond(table, (manager) => manager.update(table.schema, { price: 5 }, { stock: 3 }));
          expect(await elsewhere(`SELECT stock FROM ${table.name} WHERE price = 7`)).toEqual([{ stock: 10 }]);
        }
      });

      it.each([
        ['has no row locks', 'unlocked', '(1, 5, 10)'],
        ['has a second row with the same id', 'keyless', '(1, 5, 10), (1, 6, 10)'],
      ])('after its own update of a table that %s', async (_, table, rows) => {
        await start();
        await elsewhere(`INSERT INTO ${table} (id, price, stock) VALUES ${rows}`);
        db.getMetadata(Item).tablePath = table;
        await inOwn(query(`UPDATE ${table} SET stock = 3 WHERE price = 5`));
        expect(await elsewhere(`SELECT DISTINCT price, stock FROM ${table}`)).toEqual([
          { price: 7, stock: 10 },
        ]);
      });

      it('after its own update of a temporary table that hides the real one', async () => {
        await start();
        const saved = await inOwn(async (manager) => {
          await manager.query('CREATE TEMPORARY TABLE item LIKE shape');
          await manager.insert(Item, { id: 1, price: 5, stock: 10 });
          await query(SALE)(manager);
          return load(manager).finally(() => manager.query('DROP TEMPORARY TABLE item'));
        });
        expect(saved).toMatchObject({ price: 7, stock: 10 });
      });

      it('with a TypeORM before 0.3.3, whose queries have no common table expressions', async () => {
        await start();
        const loadAsOld = (manager: EntityManager): Promise<Item> => {
          const select = builder(manager);
          // TypeORM itself still needs the member, until it has sent the query.
          const afterLoad = () => void Reflect.deleteProperty(select.expressionMap, 'commonTableExpressions');
          db.subscribers.push({ afterLoad });
          return select.getOneOrFail();
        };
        await inOwn(saves(loadAsOld));
        expect(await stored()).toEqual({ price: 7, stock: 10 });
      });

      it('if a subscriber takes the newer value over', async () => {
        await start();
        const beforeUpdate = async ({ entity, databaseEntity }: UpdateEvent<Item>): Promise<void> => {
          await sleep(1);
          Object.assign(entity ?? {}, { stock: databaseEntity.stock });
        };
        db.subscribers.push({ beforeUpdate });
        await inOwn(besideSale);
        expect(await stored()).toEqual({ price: 7, stock: 9 });
      });

      it('if the transaction names READ COMMITTED', async () => {
        await start();
        await app.locks.run('item:1', () => db.transaction('READ COMMITTED', besideSale));
        expect(await stored()).toEqual({ price: 7, stock: 10 });
      });

      it("if READ COMMITTED is the session's default", async () => {
        await start(undefined, { poolSize: 1 });
        await db.query('SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED');
        await inOwn(besideSale);
        expect(await stored()).toEqual({ price: 7, stock: 10 });
      });
    });
  },
  databasesWith('MySQL').slice(1),
);
