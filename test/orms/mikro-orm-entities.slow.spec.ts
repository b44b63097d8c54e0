/** The entities of a call on MikroORM: what `em.transactional()` can't be the yardstick for. `entity-programs` compares the rest. */
import {
  Collection,
  EntitySchema,
  LockMode,
  MikroORM,
  OptimisticLockError,
  RequestContext,
  UnitOfWork,
  Utils,
} from '@mikro-orm/core';
import type { EntityManager } from '@mikro-orm/postgresql';
import { Logger } from '@nestjs/common';
import { DistributedLock } from 'nestjs-distributed-lock';
import { LockTableSchema, mikroOrmTransactions } from 'nestjs-distributed-lock/mikro-orm';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { eventually } from '../support/eventually';
import { notRun } from '../support/not-run';
import { startWithOrm, times, type OrmApplication } from '../support/orms/orm-application';
import { mikroOrmOptions } from '../support/orms/orms';
import { CONFLICT, describeOnDatabases } from '../support/typeorm/lock-bench';

class Product {
  id!: number;
  stock!: number;
  note!: string | null;
  hidden!: boolean;
}

class Cart {
  id!: number;
  status!: string;
  version!: number;
  extras!: { tags: string[] };
  lines = new Collection<Line>(this);
  wishes = new Collection<Product>(this);
}

class Line {
  id!: number;
  cart!: Cart;
  product!: Product;
}

const ID = { type: 'integer', primary: true, autoincrement: false } as const;

const schemas = () => [
  new EntitySchema({
    class: Product,
    filters: { shown: { name: 'shown', cond: { hidden: false }, default: true } },
    properties: {
      id: ID,
      stock: { type: 'integer' },
      note: { type: 'string', nullable: true },
      hidden: { type: 'boolean' },
    },
  }),
  new EntitySchema({
    class: Cart,
    properties: {
      id: ID,
      status: { type: 'string' },
      version: { type: 'integer', version: true },
      extras: { type: 'json' },
      lines: { kind: '1:m', entity: () => Line, mappedBy: 'cart', orphanRemoval: true },
      wishes: { kind: 'm:n', entity: () => Product, pivotTable: 'wish' },
    },
  }),
  new EntitySchema({
    class: Line,
    tableName: 'cart_line',
    properties: {
      id: ID,
      cart: { kind: 'm:1', entity: () => Cart },
      product: { kind: 'm:1', entity: () => Product },
    },
  }),
];

const TABLES = {
  product: [
    'id int PRIMARY KEY, stock int, note varchar(9), hidden boolean',
    '(1, 100, NULL, false), (2, 100, NULL, false)',
  ],
  cart: [
    'id int PRIMARY KEY, status varchar(9), version int NOT NULL DEFAULT 1, extras json',
    `(1, 'new', 1, '{"tags":[]}')`,
  ],
  cart_line: ['id int PRIMARY KEY, cart_id int, product_id int', '(1, 1, 1), (2, 1, 1)'],
  wish: ['cart_id int, product_id int, PRIMARY KEY (cart_id, product_id)', '(1, 1)'],
};

describeOnDatabases(`the entities of a call on MikroORM ${Utils.getORMVersion()}`, (bench, isPostgres) => {
  let orm: MikroORM;
  let em: EntityManager;
  let app: OrmApplication;

  const sql = (text: string) => bench.dataSource.query<Record<string, unknown>[]>(text);
  const column = async (name: string, table: string, order = 'id') =>
    (await sql(`SELECT ${name} FROM ${table} ORDER BY ${order}`)).map((row) => row[name]);
  const stocks = () => column('stock', 'product');
  const wishes = () => column('product_id', 'wish', 'product_id');
  const request = <T>(work: () => Promise<T>) => RequestContext.create(em, work);
  const locked = <T>(work: () => Promise<T> | T, key = 'shop') =>
    app.locks.run(key, () => work(), { transaction: true });
  const fails = () => Promise.reject(new Error('no'));
  const declined = (work: () => unknown, key?: string) =>
    expect(locked(() => Promise.resolve(work()).then(fails), key)).rejects.toThrow(/^no$/);
  const product = (id = 1) => em.findOneOrFail(Product, id);
  const cart = () => em.findOneOrFail(Cart, 1, { populate: ['lines.product', 'wishes'] });
  const take = async (id = 1) => void ((await product(id)).stock -= 1);
  const ids = (items: Collection<{ id: number }>) => items.map(({ id }) => id).sort();

  /** Starts a call, and resolves when it has done its work. It then waits for `end`. */
  async function paused(work: () => Promise<unknown>, then: () => unknown = () => undefined) {
    const [reached, go] = [gate(), gate()];
    const call = locked(() => work().then(() => (reached.open(), go.passed.then(then))));
    await Promise.race([reached.passed, call]);
    return { end: () => (go.open(), call) };
  }

  beforeAll(async () => {
    // The MariaDB driver of MikroORM 6 can't insert into a pivot table with the connector 3.5, also without the library.
    const url = bench.server.url.replace(/^mariadb/, 'mysql');
    orm = await MikroORM.init(mikroOrmOptions(url, { entities: [...schemas(), LockTableSchema] }));
    em = orm.em as EntityManager;
    for (const [table, [columns]] of Object.entries(TABLES)) await sql(`CREATE TABLE ${table} (${columns})`);
    app = await startWithOrm(
      { transactions: mikroOrmTransactions() },
      { providers: [{ provide: MikroORM, useValue: orm }] },
    );
  });
  afterAll(() => app.module.close().then(() => orm.close()));
  beforeEach(async () => {
    for (const [table, [, rows]] of Object.entries(TABLES)) {
      await sql(`DELETE FROM ${table}`);
      await sql(`INSERT INTO ${table} VALUES ${rows}`);
    }
  });

  const inRequest = (title: string, test: () => Promise<void>) => it(title, () => request(test));

  inRequest('deletes the orphans of an entity that a failed call had inserted first', async () => {
    const own = Object.assign(new Cart(), { id: 2, status: 'new', extras: { tags: [] } });
    own.lines.add(Object.assign(new Line(), { id: 3, product: await product() }));
    await declined(() => em.persist(own).transactional(() => undefined));
    await em.persist(own).flush();
    own.lines.removeAll();
    await em.flush();
    expect(await column('id', 'cart_line')).toEqual([1, 2]);
  });

  describe('a checked version', () => {
    const checked = (lockVersion: number) =>
      em.findOneOrFail(Cart, 1, { lockMode: LockMode.OPTIMISTIC, lockVersion });
    const overtake = () => sql("UPDATE cart SET status = 'theirs', version = version + 1");
    // Without `populate`, because a query of MikroORM 7 gives the entity the row's version, also in `transactional()`.
    const edit = () => locked(async () => void ((await em.findOneOrFail(Cart, 1)).status = 'mine'));

    inRequest('fails a call in a transaction that has read before', async () => {
      await expect(em.transactional(() => checked(1).then(overtake).then(edit))).rejects.toThrow(
        bench.checksSnapshots ? CONFLICT : OptimisticLockError,
      );
      expect(await column('status', 'cart')).toEqual(['theirs']);
    });

    inRequest('lets the calls of such a transaction pass without another writer', async () => {
      await em.transactional(async () => {
        await checked(1).then(edit);
        await locked(async () => void ((await cart()).status = 'paid'));
      });
      expect(await column('version', 'cart')).toEqual([3]);
    });

    inRequest('leaves a check inside the method to the version of the row', async () => {
      await checked(1).then(overtake);
      await expect(locked(() => checked(1))).rejects.toThrow(OptimisticLockError);
      await locked(() => checked(2).then(edit));
      expect(await column('status', 'cart')).toEqual(['mine']);
    });

    inRequest('counts after the call that has refreshed and checked it', async () => {
      await cart().then(overtake);
      await locked(() => checked(2));
      await expect(overtake().then(edit)).rejects.toThrow(OptimisticLockError);
    });

    inRequest('ends when the method reads the entity afresh', async () => {
      const own = await checked(1);
      await overtake();
      await locked(() => em.refresh(own).then(edit));
      expect(await column('status', 'cart')).toEqual(['mine']);
    });
  });

  describe('change sets without a running flush', () => {
    inRequest('let a call begin, also after a failed flush of a collection', async () => {
      (await cart()).wishes.add(await product(2));
      const sync = jest.spyOn(em.getDriver(), 'syncCollections').mockImplementationOnce(fails);
      await expect(em.flush().finally(() => sync.mockRestore())).rejects.toThrow(/^no$/);
      em.getUnitOfWork().computeChangeSets();
      await locked(take);
      await em.flush();
      expect([await stocks(), await wishes()]).toEqual([
        [99, 100],
        [1, 2],
      ]);
    });

    inRequest('let a call begin while a queued flush waits for it', async () => {
      const [reached, go] = [gate(), gate()];
      const own = em.fork({ cloneEventManager: true });
      own.getEventManager().registerSubscriber({ afterUpdate: () => (reached.open(), go.passed) });
      await RequestContext.create(own, async () => {
        await take();
        const flushes = [em.flush(), em.flush()];
        await reached.passed;
        const call = locked(take);
        await eventually('the call has its lock', () => app.isHeld('shop'));
        await sql('SELECT 1');
        go.open();
        await Promise.all([...flushes, call]);
      });
      expect(await stocks()).toEqual([98, 100]);
    });
  });

  describe('the refresh', () => {
    it('loses no change of an argument, also in a nested call', async () => {
      const change = (own: Product) => locked(() => void (own.stock -= 1));
      await times(8, () => request(() => product().then(change)));
      await Promise.all(['a', 'b', 'c'].map((key) => locked(() => product().then(change), key)));
      expect(await stocks()).toEqual([89, 100]);
    });

    inRequest('loads new items as deeply as the caller has loaded the others', async () => {
      const own = await em.findOneOrFail(Cart, 1, { populate: ['lines.product'] });
      await sql('INSERT INTO cart_line VALUES (3, 1, 2)');
      await sql('DELETE FROM cart_line WHERE id = 1');
      const seen = await locked(() => own.lines.map((line) => [line.id, line.product.stock]));
      await em.flush();
      expect(seen).toEqual([
        [2, 100],
        [3, 100],
      ]);
      expect(await column('id', 'cart_line')).toEqual([2, 3]);
    });

    inRequest('keeps unflushed changes beside those of another writer', async () => {
      const [own, first] = [await cart(), await product()];
      first.note = 'mine';
      own.wishes.remove(first);
      await sql('UPDATE product SET stock = 50 WHERE id = 1');
      await sql('INSERT INTO wish VALUES (1, 2)');
      expect(await locked(() => take().then(() => ids(own.wishes)))).toEqual([2]);
      expect([await stocks(), await column('note', 'product'), await wishes()]).toEqual([
        [49, 100],
        ['mine', null],
        [2],
      ]);
    });

    inRequest('refuses a change on top of an unflushed one that is out of date', async () => {
      (await product()).stock += 5;
      await sql('UPDATE product SET stock = 50 WHERE id = 1');
      await expect(locked(() => take())).rejects.toThrow('Product.stock was changed before the lock');
      expect(await stocks()).toEqual([50, 100]);
    });

    inRequest('keeps the version check of the caller, unless the call writes', async () => {
      const own = await cart();
      await sql('UPDATE cart SET version = 2');
      await locked(cart);
      expect(own.version).toBe(1);
      await locked(() => (own.status = 'paid'));
      expect([own.version, await column('status', 'cart')]).toEqual([3, ['paid']]);
    });

    inRequest('reads a deleted or filtered row as null, and refuses to change the deleted', async () => {
      const [, second] = [await product(1), await product(2)];
      await sql('UPDATE product SET hidden = true WHERE id = 1');
      await sql('DELETE FROM product WHERE id = 2');
      expect(await locked(async () => [await em.findOne(Product, 1), await em.findOne(Product, 2)])).toEqual([
        null,
        null,
      ]);
      await expect(locked(() => (second.stock -= 1))).rejects.toThrow('that row was deleted');
    });

    inRequest('refuses a change to JSON that another writer has replaced, also later', async () => {
      const own = await cart();
      const { extras } = own;
      await sql(`UPDATE cart SET extras = '{"tags":["theirs"]}'`);
      await expect(locked(() => extras.tags.push('x'))).rejects.toThrow('Cart.extras got a new object');
      expect(await locked(() => own.extras)).toEqual({ tags: ['theirs'] });
      extras.tags.push('y');
      await expect(em.flush()).rejects.toThrow('Cart.extras got a new object');
    });

    inRequest('refuses the use of a collection whose load it cannot repeat', async () => {
      const query = em.createQueryBuilder(Cart, 'c').select('*');
      const [own] = await query.leftJoinAndSelect('c.lines', 'l').where('l.id > 0').getResultList();
      const { lines } = own;
      expect(await locked(() => lines.length)).toBe(2);
      await sql('INSERT INTO cart_line VALUES (3, 1, 2)');
      for (const use of [() => lines.length, () => [...lines], () => lines.removeAll()])
        await expect(locked<unknown>(use)).rejects.toThrow('Cart.lines lacks rows');
      await locked(() => (own.status = 'paid'));
      expect(ids(lines)).toEqual([1, 2]);
      expect(await locked(async () => ids(await lines.init()))).toEqual([1, 2, 3]);
    });

    inRequest('repeats a load with the filters of its time', async () => {
      const cond = ({ id }: Record<string, unknown>) => ({ product: id });
      // MikroORM 7 takes one object.
      const args = Utils.getORMVersion().startsWith('6.')
        ? ['of', cond, [Line]]
        : [{ name: 'of', cond, entity: [Line] }];
      em.addFilter(...(args as [never, never]));
      em.setFilterParams('of', { id: 1 });
      const own = await em.findOneOrFail(Cart, 1, { populate: ['lines'] });
      em.setFilterParams('of', { id: 2 });
      await sql('INSERT INTO cart_line VALUES (3, 1, 2), (4, 1, 1)');
      expect(await locked(() => ids(own.lines))).toEqual([1, 2, 4]);
    });

    inRequest('finds the changes among more rows than one query names', async () => {
      await sql(
        `INSERT INTO cart_line VALUES ${Array.from({ length: 1_200 }, (_, n) => `(${n + 3}, 1, 1)`).join()}`,
      );
      const own = await em.findOneOrFail(Cart, 1, { populate: ['lines'], strategy: 'select-in' });
      const second = () => locked(() => own.lines.filter((line) => line.product.id === 2).length);
      expect(await second()).toBe(0);
      await sql('INSERT INTO cart_line VALUES (2000, 1, 2)');
      expect(await second()).toBe(1);
      await sql('UPDATE cart_line SET product_id = 2 WHERE id = 1200');
      expect(await second()).toBe(2);
    });

    inRequest('counts a collection again', async () => {
      const own = await em.findOneOrFail(Cart, 1);
      await own.lines.loadCount();
      await sql('INSERT INTO cart_line VALUES (3, 1, 2)');
      expect(await locked(() => own.lines.loadCount())).toBe(3);
    });

    for (const strategy of ['joined', 'select-in'] as const) {
      const second = () =>
        em.findOneOrFail(Cart, 1, { populate: ['lines'], populateWhere: { lines: { id: 2 } }, strategy });

      inRequest(`keeps the populateWhere of the caller from a read by id (${strategy})`, async () => {
        const own = await second();
        await locked(() => undefined);
        expect(ids(own.lines)).toEqual([2]);
        expect(await locked(async () => ids((await cart()).lines))).toEqual([1, 2]);
      });

      inRequest(`keeps the populateWhere of the method from its caller (${strategy})`, async () => {
        const own = await cart();
        const seen = await locked(async () => {
          const found = ids((await second()).lines);
          em.create(Line, { id: 3, cart: own, product: await product() });
          return found;
        });
        expect([seen, ids(own.lines)]).toEqual([[2], [1, 2, 3]]);
      });
    }
  });

  inRequest('keeps a row deleted that a nested call has flushed', async () => {
    const own = await cart();
    await locked(() => (own.lines.remove((line) => line.id === 1), locked(() => undefined)));
    await em.flush();
    expect(await column('id', 'cart_line')).toEqual([2]);
  });

  describe('a rollback', () => {
    for (const flushes of [false, true]) {
      inRequest(`puts the objects back, with the caller's changes (flushed: ${flushes})`, async () => {
        const [own, second] = [await cart(), await product(2)];
        second.note = 'mine';
        const before = JSON.stringify(own);
        await declined(async () => {
          own.status = 'paid';
          own.extras.tags.push('x');
          own.lines.remove(own.lines[0]);
          own.wishes.set([second]);
          em.create(Line, { id: 3, cart: own, product: second });
          await take();
          if (flushes) await em.flush();
        });
        expect(JSON.stringify(own)).toBe(before);
        await em.flush();
        expect([await stocks(), await column('id', 'cart_line'), await wishes()]).toEqual([
          [100, 100],
          [1, 2],
          [1],
        ]);
        expect([await column('note', 'product'), await column('version', 'cart')]).toEqual([
          [null, 'mine'],
          [1],
        ]);
      });
    }

    inRequest('lets a second try insert the same new entity', async () => {
      const third = Object.assign(new Product(), { id: 3, stock: 3, hidden: false });
      await declined(() => em.persist(third).flush());
      await locked(() => void em.persist(third));
      expect(await stocks()).toEqual([100, 100, 3]);
    });

    inRequest('keeps what another task has changed meanwhile', async () => {
      const [own, second] = [await cart(), await product(2)];
      const call = await paused(() => take().then(() => own.wishes.removeAll()), fails);
      own.status = 'seen';
      own.extras.tags.push('x');
      own.wishes.add(await Promise.resolve(second));
      await expect(call.end()).rejects.toThrow(/^no$/);
      await em.flush();
      expect(await em.fork().findOne(Cart, 1)).toMatchObject({ status: 'seen', extras: { tags: ['x'] } });
      expect([await stocks(), await wishes()]).toEqual([
        [100, 100],
        [1, 2],
      ]);
    });

    inRequest('drops the changes of a branch that goes on, and refuses its flush', async () => {
      const [own, go] = [await product(), gate()];
      let late: Promise<unknown> | undefined;
      await declined(() => void (late = go.passed.then(() => ((own.stock -= 1), em.flush()))));
      go.open();
      await expect(late).rejects.toThrow('came too late');
      await em.flush();
      expect(await stocks()).toEqual([100, 100]);
    });
  });

  describe('parallel work of one request', () => {
    inRequest('stores only the changes of the calls that succeed', async () => {
      const change = (own: Product) =>
        locked(async () => ((own.stock -= 1), own.id === 1 && fails()), `product:${own.id}`);
      await Promise.allSettled((await em.find(Product, {})).map((own) => change(own).then(() => em.flush())));
      await em.flush();
      expect(await stocks()).toEqual([100, 99]);
    });

    inRequest('makes a flush wait for the call', async () => {
      const second = await product(2);
      await product(1);
      const call = await paused(take, fails);
      second.note = 'mine';
      const flush = em.flush();
      await expect(call.end()).rejects.toThrow(/^no$/);
      await flush;
      expect([await stocks(), await column('note', 'product')]).toEqual([
        [100, 100],
        [null, 'mine'],
      ]);
    });

    inRequest('makes a call wait for a flush', async () => {
      const own = await product();
      own.note = 'mine';
      await Promise.all([em.flush(), locked(() => (own.stock -= 1))]);
      expect([await stocks(), await column('note', 'product')]).toEqual([
        [99, 100],
        ['mine', null],
      ]);
    });

    inRequest('lets no query beside the call overwrite its values', async () => {
      await product();
      const call = await paused(() => take().then(() => em.flush()), take);
      await em.find(Product, {});
      await call.end();
      expect(await stocks()).toEqual([98, 100]);
    });

    inRequest('lets no refresh() beside the call discard its change', async () => {
      const own = await product();
      const call = await paused(take);
      await em.refresh(own);
      await call.end();
      expect(await stocks()).toEqual([99, 100]);
    });

    for (const end of [() => undefined, fails]) {
      inRequest(`gives a query beside the call its answer (rollback: ${end === fails})`, async () => {
        const own = await product(2);
        await sql('UPDATE product SET stock = 50 WHERE id = 2');
        const call = await paused(take, end);
        await sql('UPDATE product SET stock = 7 WHERE id = 2');
        await em.refresh(own);
        await call.end().catch(() => undefined);
        own.stock += 1;
        await em.flush();
        expect(await stocks()).toEqual([end === fails ? 100 : 99, 8]);
      });
    }

    /** Adds one to the first product under a row lock, and lets the call go on before its own flush. */
    const addBeside = (call: { end(): Promise<unknown> }) =>
      em.transactional(async () => {
        (await em.findOneOrFail(Product, 1, { lockMode: LockMode.PESSIMISTIC_WRITE })).stock += 1;
        call.end().catch(() => undefined);
      });

    inRequest('leaves the change of a parallel transaction to that transaction', async () => {
      await product();
      const call = await paused(() => take(2));
      await addBeside(call);
      await call.end();
      expect(await stocks()).toEqual([101, 99]);
    });

    inRequest('refuses a flush whose row lock the call waits for', async () => {
      if (!isPostgres) notRun('Applies to PostgreSQL only.');
      await product();
      const call = await paused(product, () => em.nativeUpdate(Product, 1, { note: 'call' }));
      await expect(addBeside(call)).rejects.toThrow('A flush was refused');
      await call.end();
      expect([await stocks(), await column('note', 'product')]).toEqual([
        [100, 100],
        ['call', null],
      ]);
    });

    inRequest('lets a flush and a call wait for a slow call, with a warning', async () => {
      const own = await product();
      const call = await paused(take);
      const waiters = Promise.all([em.flush(), locked(() => (own.stock -= 1), 'other')]);
      const now = performance.now.bind(performance);
      let lead = 0;
      const clock = jest.spyOn(performance, 'now').mockImplementation(() => now() + lead);
      const warn = jest.spyOn(Logger.prototype, 'warn').mockImplementation();
      const hasWarned = (text: string) => warn.mock.calls.some(([line]) => String(line).startsWith(text));
      try {
        await eventually(
          'both have warned',
          () => ((lead += 5_000), ['A flush waits', 'A call waits'].every(hasWarned)),
        );
        // The clock must not go back while a call has its lock.
        await Promise.all([call.end(), waiters]);
      } finally {
        for (const spy of [clock, warn]) spy.mockRestore();
      }
      expect(await stocks()).toEqual([98, 100]);
    });

    inRequest('goes on if the running call wants the key of the waiting one', async () => {
      const [own, held] = [await product(), gate()];
      const call = await paused(
        () => Promise.resolve(),
        () => locked(take, 'product'),
      );
      const waiter = app.locks.run('product', () => (held.open(), locked(take, 'product')), {
        transaction: false,
      });
      await held.passed;
      await Promise.all([call.end(), waiter]);
      await em.flush();
      expect([own.stock, await stocks()]).toEqual([98, [98, 100]]);
    });

    inRequest('overlaps calls if nothing is loaded, and flushes both results', async () => {
      const gates = [gate(), gate()];
      const read = (index: number) => product().finally(() => (gates[index].open(), gates[1 - index].passed));
      const [one, other] = await Promise.all(
        [0, 1].map((index) => locked(() => read(index), `key:${index}`)),
      );
      one.stock = 5;
      other.note = 'x';
      await em.flush();
      expect([await stocks(), await column('note', 'product')]).toEqual([
        [5, 100],
        ['x', null],
      ]);
    });

    inRequest('loses no update in parallel transactions of the application', async () => {
      await product();
      await times(3, () => em.transactional(() => locked(take)));
      expect(await stocks()).toEqual([97, 100]);
    });
  });

  describe('the global entity manager', () => {
    afterEach(() => {
      em.getUnitOfWork(false).clear();
      orm.config.set('allowGlobalContext', false);
    });

    it('gets no entities, unless it is allowed', async () => {
      await locked(cart);
      expect(em.getUnitOfWork(false).getIdentityMap().values()).toEqual([]);
    });

    it('makes no call wait, and flushes a changed result', async () => {
      orm.config.set('allowGlobalContext', true);
      const own = await cart();
      const call = await paused(() => take(2));
      const result = await locked(async () => {
        em.remove(await em.findOneOrFail(Line, 1));
        return take().then(() => product());
      }, 'other');
      await call.end();
      result.note = 'x';
      await em.flush();
      expect([await stocks(), await column('note', 'product')]).toEqual([
        [99, 99],
        ['x', null],
      ]);
      expect([ids(own.lines), await column('id', 'cart_line')]).toEqual([[2], [2]]);
    });

    it('refuses a changed argument, and stores it with no later flush', async () => {
      orm.config.set('allowGlobalContext', true);
      const [own, first] = [await cart(), await product()];
      for (const change of [() => (first.stock -= 1), () => own.wishes.removeAll()])
        await expect(locked<unknown>(change)).rejects.toThrow('the global entity manager has it');
      await em.flush();
      expect([await stocks(), await wishes()]).toEqual([[100, 100], [1]]);
    });
  });

  inRequest('stores each change of a loop with a request context per id', async () => {
    for (const { id } of await em.find(Product, {})) await request(() => locked(() => take(id)));
    expect(await stocks()).toEqual([99, 99]);
  });

  it('refuses to start with a version that lacks a private member', async () => {
    class Shop {
      @DistributedLock('shop', { transaction: true })
      async sell() {}
    }
    const url = bench.server.url.replace(/^mariadb/, 'mysql');
    const other = await MikroORM.init(mikroOrmOptions(url));
    const providers = [Shop, { provide: MikroORM, useValue: other }];
    const member = Object.getOwnPropertyDescriptor(UnitOfWork.prototype, 'unsetIdentity');
    Reflect.deleteProperty(UnitOfWork.prototype, 'unsetIdentity');
    try {
      await expect(startWithOrm({ transactions: mikroOrmTransactions() }, { providers })).rejects.toThrow(
        '@mikro-orm/core has no unsetIdentity',
      );
    } finally {
      Object.defineProperty(UnitOfWork.prototype, 'unsetIdentity', { ...member });
      await other.close();
    }
  });

  it('locks no other rows in a transaction that has read before', async () => {
    const [allRead, reads] = [gate(), new Set<number>()];
    const sale = (id: number) =>
      em.transactional(async () => {
        await em.find(Product, {});
        if (reads.add(id).size === 2) allRead.open();
        await allRead.passed;
        await locked(() => take(id), `product:${id}`);
      });
    await Promise.all([1, 2].map((id) => request(() => sale(id))));
    expect(await stocks()).toEqual([99, 99]);
  });
});
