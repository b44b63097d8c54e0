import { setTimeout as sleep } from 'node:timers/promises';
import {
  Collection,
  EntitySchema,
  MikroORM,
  RequestContext,
  TransactionPropagation,
  Utils,
} from '@mikro-orm/core';
import type { EntityManager } from '@mikro-orm/postgresql';
import { afterCommit, DistributedLock, outsideLocks } from 'nestjs-distributed-lock';
import { LockTableSchema, mikroOrmTransactions } from 'nestjs-distributed-lock/mikro-orm';
import { runOutsideFailedCalls } from '../../libs/lock/src/nest/schedules/tick-async-context';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { CreateRequestContext, Transactional } from '@mikro-orm/decorators/legacy';
import { startWithOrm, times, type OrmApplication } from '../support/orms/orm-application';
import { mikroOrmOptions } from '../support/orms/orms';
import { CONFLICT, describeWithTwin, orConflict } from '../support/typeorm/lock-bench';

class Price {
  amount = 10;
  currency = 'EUR';
}

class Quota {
  show!: number;
  day!: number;
  free!: number;
}

class Show {
  id!: number;
  sold = 0;
  note: string | null = 'new';
  version!: number;
  extras = { tags: ['a'] };
  price = new Price();
  seats = new Collection<Seat>(this);
}

class Seat {
  id!: number;
  show!: Show;
}

const ID = { type: 'integer', primary: true, autoincrement: false } as const;

const schemas = () => [
  new EntitySchema({
    class: Price,
    embeddable: true,
    properties: { amount: { type: 'integer' }, currency: { type: 'string' } },
  }),
  new EntitySchema({
    class: Quota,
    tableName: 'quotas',
    properties: { show: { ...ID, fieldName: 'show_id' }, day: ID, free: { type: 'integer' } },
  }),
  new EntitySchema({
    class: Show,
    tableName: 'shows',
    properties: {
      id: ID,
      sold: { type: 'integer' },
      note: { type: 'string', nullable: true },
      version: { type: 'integer', version: true },
      extras: { type: 'json', nullable: true },
      price: { kind: 'embedded', entity: () => Price },
      seats: { kind: '1:m', entity: () => Seat, mappedBy: 'show' },
    },
  }),
  new EntitySchema({
    class: Seat,
    tableName: 'seats',
    filters: { mine: { name: 'mine', cond: ({ user }) => ({ id: (user as { seat: number }).seat }) } },
    properties: { id: ID, show: { kind: 'm:1', entity: () => Show } },
  }),
];

describeWithTwin('MariaDB', `mikroOrmTransactions with ${Utils.getORMVersion()}`, (bench) => {
  let orm: MikroORM;
  let em: EntityManager;
  let app: OrmApplication;

  class Office {
    readonly em = em;

    @Transactional()
    @DistributedLock('show', { transaction: true })
    async insideTransaction(): Promise<void> {
      await sell();
    }

    @CreateRequestContext()
    @DistributedLock('show', { transaction: true })
    async insideContext(): Promise<void> {
      await sell();
    }

    @DistributedLock('show', { transaction: true })
    @CreateRequestContext()
    async aroundContext(): Promise<void> {
      await sell();
    }

    @DistributedLock('show', { transaction: true })
    @Transactional()
    async aroundTransaction(): Promise<void> {
      await sell();
    }
  }

  const provide = (useValue: MikroORM) => ({ providers: [{ provide: MikroORM, useValue }] });
  const sql = (text: string) => bench.dataSource.query<Record<string, unknown>[]>(text);
  const sold = async () => (await sql('SELECT sold FROM shows'))[0]?.['sold'];
  const seats = async () => (await sql('SELECT id FROM seats ORDER BY id')).map(({ id }) => id);
  const read = () => em.findOneOrFail(Show, 1);
  const sell = async () => void ((await read()).sold += 1);
  const request = <T>(work: () => Promise<T>) => RequestContext.create(em, work);
  const locked = <T>(work: () => Promise<T> | T, key = 'show') =>
    app.locks.run(key, () => work(), { transaction: true });
  const fails = () => Promise.reject(new Error('no'));

  beforeAll(async () => {
    orm = await MikroORM.init(
      mikroOrmOptions(bench.server.url, { entities: [...schemas(), LockTableSchema] }),
    );
    em = orm.em as EntityManager;
    await sql(
      'CREATE TABLE shows (id int PRIMARY KEY, sold int NOT NULL, note varchar(80), version int NOT NULL DEFAULT 1, extras json, price_amount int, price_currency varchar(3))',
    );
    await sql('CREATE TABLE quotas (show_id int, day int, free int, PRIMARY KEY (show_id, day))');
    await sql('CREATE TABLE seats (id int PRIMARY KEY, show_id int NOT NULL)');
    app = await startWithOrm(
      { transactions: mikroOrmTransactions() },
      { providers: [...provide(orm).providers, Office] },
    );
  });
  afterAll(() => app.module.close().then(() => orm.close()));
  beforeEach(async () => {
    for (const table of ['seats', 'shows', 'quotas']) await sql(`DELETE FROM ${table}`);
    await sql(`INSERT INTO shows VALUES (1, 0, 'new', 1, '{"tags":["a"]}', 10, 'EUR')`);
  });

  it('loses no update after a guard has read the entity', async () => {
    await times(20, () => request(() => read().then(() => locked(sell))));
    await request(() => read().then(() => times(5, () => locked(sell))));
    expect(await sold()).toBe(25);
  });

  it.each(['insideTransaction', 'insideContext', 'aroundTransaction'] as const)(
    'works beside its decorators: %s',
    async (method) => {
      await times(10, () => app.module.get(Office)[method]());
      expect(await sold()).toBe(10);
    },
  );

  it('loads a relation with a filter whose arguments are circular', () =>
    request(async () => {
      await sql('INSERT INTO seats VALUES (1, 1), (2, 1)');
      const user = { seat: 2, friends: [] as object[] };
      user.friends.push(user);
      const show = await em.findOneOrFail(Show, 1, { populate: ['seats'], filters: { mine: { user } } });
      expect(await locked(() => show.seats.getIdentifiers())).toEqual([2]);
    }));

  it('refuses a new request context below the lock, which it would not flush', () =>
    expect(app.module.get(Office).aroundContext()).rejects.toThrow('Put @CreateRequestContext() above'));

  it('keeps a lock until the commit of em.begin(), also after a read there', async () => {
    const ends = await times(10, () =>
      request(async () => {
        await em.begin();
        await read();
        if ((await orConflict(locked(sell))) === CONFLICT) return em.rollback().then(() => CONFLICT);
        await sleep(5);
        await em.commit();
      }),
    );
    const refused = bench.checksSnapshots ? ends.filter((end) => end === CONFLICT).length : 0;
    expect(await sold()).toBe(Math.max(1, 10 - refused));
  });

  it('gives the caller the new values, and goes on from there', async () => {
    await request(async () => {
      const show = await read();
      await locked(async () => Object.assign(await read(), { sold: 7, note: null }));
      expect(show).toMatchObject({ sold: 7, note: null, version: 2 });
      await em.flush();
      show.sold += 1;
      await em.flush();
    });
    expect(await sql('SELECT sold, note, version FROM shows')).toEqual([{ sold: 8, note: null, version: 3 }]);
  });

  it.each(['an entity', 'a reference'])(
    'keeps JSON and embeddables whole in %s of the caller',
    async (kind) => {
      await request(async () => {
        const show = kind === 'an entity' ? await read() : em.getReference(Show, 1);
        await locked(async () => {
          const own = await read();
          own.extras.tags.push('b');
          own.price.amount = 12;
        });
        expect(show).toMatchObject({ extras: { tags: ['a', 'b'] }, price: { amount: 12, currency: 'EUR' } });
        await em.flush();
      });
      expect(await sql('SELECT price_amount, version FROM shows')).toEqual([
        { price_amount: 12, version: 2 },
      ]);
    },
  );

  it('finds the caller’s entity by a composite key', async () => {
    await sql('INSERT INTO quotas VALUES (1, 2, 100)');
    const quota = () => em.findOneOrFail(Quota, { show: 1, day: 2 });
    await locked(async () => {
      const outer = await quota();
      await locked(async () => void ((await quota()).free -= 15));
      outer.free -= 5;
    });
    expect(await sql('SELECT free FROM quotas')).toEqual([{ free: 80 }]);
  });

  it('gives a nested call and its caller one object per row', async () => {
    await locked(async () => {
      const show = await read();
      await locked(() => sell().then(() => (show.sold += 10)));
      (await locked(() => sell().then(read))).sold += 100;
      expect(await locked(read)).toBe(show);
    });
    expect(await sold()).toBe(112);
  });

  it('reads a collection again from which a nested call has deleted, and follows one that clears', async () => {
    await sql('INSERT INTO seats VALUES (1, 1), (2, 1)');
    await locked(async () => {
      const show = await em.findOneOrFail(Show, 1, { populate: ['seats'] });
      await locked(async () => {
        em.remove(await em.findOneOrFail(Seat, 1)).create(Seat, { id: 3, show: await read() });
        await sell().then(() => em.flush());
        em.clear();
      });
      expect([show.sold, show.seats.getIdentifiers().sort()]).toEqual([1, [2, 3]]);
    });
    expect(await seats()).toEqual([2, 3]);
  });

  it('hands over nothing that a nested call has flushed and undone', async () => {
    await sql('INSERT INTO seats VALUES (1, 1)');
    const undone = async () => {
      await sell();
      await em.remove(await em.findOneOrFail(Seat, 1)).flush();
      await fails();
    };
    await locked(async () => {
      const [show, seat] = [await read(), await em.findOneOrFail(Seat, 1)];
      await locked(() => locked(undone).catch(() => undefined));
      show.sold += 5;
      expect(await em.findOne(Seat, 1)).toBe(seat);
    });
    expect([await sold(), await seats()]).toEqual([5, [1]]);
  });

  it('keeps a relation that the call has moved from a row that it deleted', async () => {
    await sql('INSERT INTO seats VALUES (1, 1)');
    await request(async () => {
      await em.findOneOrFail(Seat, 1, { populate: ['show'] });
      await locked(async () => {
        (await em.findOneOrFail(Seat, 1)).show = Object.assign(new Show(), { id: 2 });
        em.remove(await read());
      });
      await em.flush();
    });
    expect(await sql('SELECT show_id FROM seats')).toEqual([{ show_id: 2 }]);
  });

  it('lets the version refuse a change of the caller that a third has overtaken', async () => {
    await request(async () => {
      await sell();
      await sql('UPDATE shows SET sold = 50, version = 2');
      await expect(locked(read)).rejects.toThrow('optimistic lock');
      await expect(em.flush()).rejects.toThrow('optimistic lock');
    });
    expect(await sold()).toBe(50);
  });

  it('passes the result cache', async () => {
    const sellCached = async () =>
      void ((await em.findOneOrFail(Show, 1, { cache: ['show', 60_000] })).sold += 1);
    await request(() => em.findOneOrFail(Show, 1, { cache: ['show', 60_000] }));
    await times(3, () => locked(sellCached));
    expect(await sold()).toBe(3);
  });

  it('keeps its transaction inside a call on another ORM', async () => {
    const reports = await MikroORM.init(
      mikroOrmOptions(bench.server.url, {
        contextName: 'reports',
        entities: [new EntitySchema({ name: 'Other', properties: { id: ID } })],
      }),
    );
    const providers = [...provide(orm).providers, { provide: 'reports_MikroORM', useValue: reports }];
    const { module, locks } = await startWithOrm({ transactions: mikroOrmTransactions() }, { providers });
    const inner = () =>
      locks.run('report', () => em.nativeUpdate(Show, 1, { sold: 9 }), { transaction: 'reports' });
    const call = request(() => locks.run('other show', () => inner().then(fails), { transaction: true }));
    await expect(call.finally(() => module.close().then(() => reports.close()))).rejects.toThrow(/^no$/);
    expect(await sold()).toBe(0);
  });

  it('gives the caller the entities that it lacks, and takes deleted ones away', async () => {
    await request(async () => {
      const show = await locked(read);
      show.sold = 3;
      await em.flush();
      expect(await sold()).toBe(3);
      await locked(async () => em.remove(await read()));
      expect(await em.findOne(Show, 1)).toBeNull();
    });
  });

  it('shows a nested call and its caller what the other has changed', async () => {
    await locked(async () => {
      const show = await em.findOneOrFail(Show, 1, { populate: ['seats'] });
      show.sold += 1;
      await locked(async () => {
        await sell();
        em.create(Seat, { id: 1, show: await read() });
      }, 'seat');
      await locked(() =>
        sell()
          .then(() => em.flush())
          .then(fails),
      ).catch(() => undefined);
      expect([show.sold, show.seats.length]).toEqual([2, 1]);
      show.sold += 1;
    });
    expect([await sold(), await seats()]).toEqual([3, [1]]);
  });

  it.each([
    [
      'the flush of a fork',
      () =>
        em
          .fork()
          .persist(Object.assign(new Show(), { id: 2 }))
          .flush(),
    ],
    ['REQUIRES_NEW', () => em.transactional(sell, { propagation: TransactionPropagation.REQUIRES_NEW })],
  ])('refuses a second transaction: %s', async (_, work) => {
    await expect(locked(work)).rejects.toThrow(
      /A second transaction was refused.*em.fork.*keepTransactionContext/,
    );
    expect(await sql('SELECT id, sold FROM shows')).toEqual([{ id: 1, sold: 0 }]);
  });

  it('says where to make a fork that keeps the transaction', async () => {
    const fork = () => em.fork({ keepTransactionContext: true });
    const add = (to: typeof em) => to.persist(Object.assign(new Show(), { id: 2 })).flush();
    const early = fork();
    await expect(locked(() => add(early))).rejects.toThrow(/em\.fork.* inside the locked method/);
    await locked(() => add(fork()));
    expect(await sql('SELECT id FROM shows ORDER BY id')).toEqual([{ id: 1 }, { id: 2 }]);
  });

  it.each([
    ['flushed', () => em.flush()],
    ['pending', () => undefined],
  ])('stores no %s change of a failed call in a tick that it has started', async (_, flush) => {
    const due = gate();
    let tick: Promise<void> | undefined;
    const failing = locked(async () => {
      tick = due.passed.then(() => runOutsideFailedCalls(() => locked(sell)));
      const show = await read();
      show.sold += 10;
      em.persist(Object.assign(new Seat(), { id: 9, show }));
      await flush();
      await fails();
    });
    await expect(failing).rejects.toThrow('no');
    due.open();
    await tick;
    expect(await sold()).toBe(1);
    expect(await seats()).not.toContain(9);
  });

  it('keeps what outsideLocks() flushes, after a rollback', async () => {
    const audit = () =>
      outsideLocks(() => em.persist(em.create(Show, { id: 2, sold: 0, note: null })).flush());
    await expect(locked(() => sell().then(audit).then(fails))).rejects.toThrow('no');
    expect(await sql('SELECT id, sold FROM shows ORDER BY id')).toEqual([
      { id: 1, sold: 0 },
      { id: 2, sold: 0 },
    ]);
  });

  it('lets afterCommit() flush the entities of the method', async () => {
    const flushed = gate<unknown>();
    await em.transactional(() =>
      locked(async () => {
        const show = await read();
        afterCommit(() => ((show.sold = 5), em.flush().then(flushed.open, flushed.open)));
      }),
    );
    expect([await flushed.passed, await sold()]).toEqual([undefined, 5]);
  });

  it('does not take the transaction of a flush for that of the caller', async () => {
    let call: Promise<unknown> | undefined;
    await request(async () => {
      const own = em.getContext().fork({ cloneEventManager: true });
      own.getEventManager().registerSubscriber({
        afterCreate: () => Promise.reject(new Error('no')),
        beforeCreate: () => undefined,
      });
      own
        .getEventManager()
        .registerSubscriber({ beforeTransactionRollback: () => void (call = locked(sell)) });
      const flush = RequestContext.create(own, async () =>
        em.persist(em.create(Show, { id: 2, sold: 0, note: null })).flush(),
      );
      await expect(flush).rejects.toThrow('no');
    });
    await call;
    expect(await sold()).toBe(1);
  });

  it('commits what a subscriber writes before the commit, and says if one fails after it', async () => {
    const own = em.fork({ cloneEventManager: true });
    own.getEventManager().registerSubscriber({
      beforeTransactionCommit: async (event) => void (await event.em.insert(Seat, { id: 9, show: 1 })),
      afterTransactionCommit: fails,
    });
    await expect(RequestContext.create(own, () => locked(sell))).rejects.toThrow(
      'the transaction was committed',
    );
    expect([await sold(), await seats()]).toEqual([1, [9]]);
  });

  describe('the lock table', () => {
    const stepsOf = async (one: MikroORM) =>
      (await one.schema.getUpdateSchemaSQL({ wrap: false }))
        .split('\n')
        .filter((line) => line.includes('distributed_lock'));

    it('is created by the schema tools, which then leave it alone', async () => {
      await sql('DROP TABLE distributed_lock');
      await expect(locked(sell)).rejects.toThrow('distributed_lock');
      for (const step of await stepsOf(orm)) await sql(step);
      await locked(sell);
      expect([await sold(), await stepsOf(orm)]).toEqual([1, []]);
    });

    it('is named in a warning if it is no entity', async () => {
      const other = await MikroORM.init(
        mikroOrmOptions(bench.server.url, {
          entities: [new EntitySchema({ name: 'Other', properties: { id: ID } })],
        }),
      );
      const { module, warnings } = await startWithOrm(
        { transactions: mikroOrmTransactions() },
        provide(other),
      );
      await module.close().then(() => other.close());
      expect([warnings, app.warnings]).toEqual([[expect.stringContaining('Add LockTableSchema')], []]);
    });
  });
});
