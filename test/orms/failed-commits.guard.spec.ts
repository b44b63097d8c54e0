/** The application's own transaction has a lock and no data layer, and PostgreSQL doesn't commit it. */
import { setImmediate as nextTurn } from 'node:timers/promises';
import { MikroORM, TransactionContext, type EventSubscriber } from '@mikro-orm/core';
import type { EntityManager } from '@mikro-orm/postgresql';
import { Injectable } from '@nestjs/common';
import type { TestingModule } from '@nestjs/testing';
import { TransactionHost, type TransactionalAdapter } from '@nestjs-cls/transactional';
import { TransactionalAdapterTypeOrm } from '@nestjs-cls/transactional-adapter-typeorm';
import type { Knex } from 'knex';
import { afterCommit, DistributedLock, LockService, memoryLock } from 'nestjs-distributed-lock';
import { Sequelize, type Transaction } from 'sequelize';
import { DataSource } from 'typeorm';
import { clientOf } from '../../libs/lock/src/data-layers/known-clients';
import { compileWithHost } from '../support/cls/application';
import { DATA_LAYERS, VARIANTS } from '../support/cls/data-layers';
import { eventually } from '../support/eventually';
import { startWithOrm } from '../support/orms/orm-application';
import { mikroOrmOptions, openSequelize } from '../support/orms/orms';
import { anyPostgres, LockBench, outcome } from '../support/typeorm/lock-bench';

type Send = (sql: string) => Promise<unknown>;
/** Runs work in a locked call, inside a transaction of the application. */
type Run = (work: (send: Send) => Promise<unknown>) => Promise<unknown>;

@Injectable()
class Seats {
  @DistributedLock('seats', { transaction: false })
  async book(_handle: unknown, work: () => Promise<unknown>): Promise<void> {
    await work();
  }
}

const bench = new LockBench();
const cleanUps: (() => unknown)[] = [];
const confirm = jest.fn();
let app: TestingModule;

beforeAll(async () => {
  await bench.open(anyPostgres);
  await bench.dataSource.query(`
    CREATE TABLE seat (id int UNIQUE DEFERRABLE INITIALLY DEFERRED);
    CREATE FUNCTION at_commit() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
      IF NEW.id = 3 THEN RAISE serialization_failure; END IF;
      IF NEW.id = 4 THEN PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(60); END IF;
      RETURN NULL;
    END $$;
    CREATE CONSTRAINT TRIGGER at_commit AFTER INSERT ON seat INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION at_commit()`);
});
beforeEach(async () => {
  confirm.mockClear();
  await bench.dataSource.query('DELETE FROM seat; INSERT INTO seat VALUES (1)');
  // Sequelize reports each failed COMMIT there.
  jest.spyOn(console, 'warn').mockImplementation();
});
afterEach(async () => {
  await app.close();
  for (const cleanUp of cleanUps.splice(0).reverse()) await cleanUp();
  await bench.clear();
  jest.restoreAllMocks();
});
afterAll(() => bench.close());

const isHeld = async () => (await app.get(LockService).inspect('seats')).held;

async function start(provide: new (...args: never[]) => object, useValue: object): Promise<void> {
  const providers = [{ provide, useValue }, Seats];
  app = (await startWithOrm({ strategy: memoryLock() }, { providers })).module;
}

/** Fails unless the lock outlasts its call. */
async function locked(handle: unknown, work: () => Promise<unknown>): Promise<void> {
  await (handle === undefined ? app.get(LockService).run('seats', work) : app.get(Seats).book(handle, work));
  if (!(await isHeld())) throw new Error('released early');
}

const MIKRO_ORM_STYLES = {
  'transactional()': (em, work) => em.transactional(work),
  'a nested transactional()': (em, work) =>
    em.transactional((outer) => outer.transactional(work).catch(() => undefined)),
  async 'commit() and rollback()'(em, work) {
    await em.begin();
    await TransactionContext.create(em, () => work(em));
    await em.commit().catch((error: unknown) => em.rollback().then(() => Promise.reject(error)));
  },
  async 'commit() alone'(em, work) {
    await em.begin();
    const tx = em.getTransactionContext<{ rollback(): { execute?(): Promise<unknown> } }>();
    // Kysely keeps the connection until a rollback, and its pool would wait for that.
    cleanUps.push(() => tx?.rollback().execute?.().catch(String));
    await TransactionContext.create(em, () => work(em));
    await em.commit();
  },
} satisfies Record<
  string,
  (em: EntityManager, work: (em: EntityManager) => Promise<void>) => Promise<unknown>
>;

async function withMikroOrm(
  style: keyof typeof MIKRO_ORM_STYLES,
  subscriber: EventSubscriber = {},
): Promise<Run> {
  const orm = await MikroORM.init(mikroOrmOptions(bench.server.url, { subscribers: [subscriber] }));
  cleanUps.push(() => orm.close(true));
  await start(MikroORM, orm);
  return (work) =>
    MIKRO_ORM_STYLES[style](orm.em.fork() as EntityManager, (em) =>
      locked(em, () => work((sql) => em.execute(sql))),
    );
}

async function withSequelize(isManaged: boolean): Promise<Run> {
  const sequelize = openSequelize(bench.server.url);
  cleanUps.push(() => sequelize.close());
  await start(Sequelize, sequelize);
  return async (work) => {
    const inside = (transaction: Transaction) =>
      locked(transaction, () => work((sql) => sequelize.query(sql, { transaction })));
    if (isManaged) return sequelize.transaction(inside);
    const transaction = await sequelize.transaction();
    await inside(transaction);
    await transaction.commit();
  };
}

async function withTypeorm(isManaged: boolean): Promise<Run> {
  const source = await bench.openDataSource();
  await start(DataSource, source);
  return async (work) => {
    const inside = (manager: DataSource['manager']) =>
      locked(manager, () => work((sql) => manager.query(sql)));
    if (isManaged) return source.transaction(inside);
    const runner = source.createQueryRunner();
    cleanUps.push(() => runner.release());
    await runner.startTransaction();
    await inside(runner.manager);
    await runner.commitTransaction();
  };
}

async function withHost(
  layer: Parameters<typeof compileWithHost>[0],
  query = (tx: never, sql: string) => clientOf(layer.client, undefined).query(tx, sql),
): Promise<Run> {
  app = await (await compileWithHost(layer, { strategy: memoryLock() })).init();
  const host = app.get(TransactionHost);
  return (work) => host.withTransaction(() => locked(undefined, () => work((sql) => query(host.tx, sql))));
}

/** Knex resolves such a `commit()` even if the server refuses it. */
const KNEX_BY_HAND: TransactionalAdapter<Knex, Knex, object> = {
  connectionToken: 'CLIENT',
  optionsFactory: (knex) => ({
    getFallbackInstance: () => knex,
    async wrapWithTransaction(_options, work, setTx) {
      const tx = await knex.transaction();
      setTx(tx);
      await work().then(
        () => tx.commit(),
        (error: Error) => tx.rollback().then(() => Promise.reject(error)),
      );
    },
  }),
};

const STYLES = Object.keys(MIKRO_ORM_STYLES) as (keyof typeof MIKRO_ORM_STYLES)[];

const SETUPS: Record<string, () => Promise<Run>> = {
  ...Object.fromEntries(STYLES.map((style) => [`MikroORM and ${style}`, () => withMikroOrm(style)])),
  'Sequelize and a callback': () => withSequelize(true),
  'Sequelize and commit() alone': () => withSequelize(false),
  'TypeORM and a callback': () => withTypeorm(true),
  'TypeORM and commitTransaction() alone': () => withTypeorm(false),
  'nestjs-cls and TypeORM': async () =>
    withHost(
      {
        client: await bench.openDataSource(),
        adapter: new TransactionalAdapterTypeOrm({ dataSourceToken: 'CLIENT' }),
      },
      (tx: DataSource['manager'], sql) => tx.query(sql),
    ),
  'nestjs-cls and Knex by hand'() {
    const layer = DATA_LAYERS.Knex(bench.server.url);
    cleanUps.push(() => layer.close());
    return withHost({ ...layer, adapter: KNEX_BY_HAND });
  },
  ...Object.fromEntries(
    Object.entries({ ...DATA_LAYERS, ...VARIANTS }).map(([name, open]) => [
      `nestjs-cls and ${name}`,
      () => {
        const layer = open(bench.server.url);
        cleanUps.push(() => layer.close());
        return withHost(layer);
      },
    ]),
  ),
};

function book(run: Run, seat: number, failingQuery?: string): Promise<string> {
  return outcome(
    run(async (send) => {
      await send(`INSERT INTO seat VALUES (${seat})`);
      afterCommit(confirm);
      if (failingQuery !== undefined) await outcome(send(failingQuery));
    }),
  );
}

/** The key becomes free, and `afterCommit()` agrees with the table. */
async function expectEnd(isStored: boolean): Promise<void> {
  await eventually('the key is free', async () => !(await isHeld()), 10_000);
  if (isStored) await eventually('it is confirmed', () => confirm.mock.calls.length > 0, 10_000);
  await nextTurn();
  expect(await bench.dataSource.query('SELECT id FROM seat')).toHaveLength(isStored ? 2 : 1);
  expect(confirm).toHaveBeenCalledTimes(isStored ? 1 : 0);
}

describe.each(Object.entries(SETUPS))('with %s', (_name, setUp) => {
  it('frees the key and runs afterCommit() after a commit', async () => {
    expect(await book(await setUp(), 2)).toBe('fine');
    await expectEnd(true);
  });

  it.each([
    ['a caught error', 2, 'SELECT 1 / 0'],
    ['a deferred constraint', 1, undefined],
    ['a serialization failure', 3, undefined],
    ['a lost connection', 4, undefined],
  ])('frees the key after %s', async (_cause, seat, failingQuery) => {
    const ending = await book(await setUp(), seat, failingQuery);
    expect(ending).not.toBe('released early');
    await expectEnd(false);
  });

  it('runs no afterCommit() of a savepoint that is rolled back because its release was refused', async () => {
    const run = await setUp();
    await outcome(
      run(async (send) => {
        await send('SAVEPOINT own');
        await send('INSERT INTO seat VALUES (2)');
        afterCommit(confirm);
        for (const sql of ['SELECT 1 / 0', 'RELEASE SAVEPOINT own']) await outcome(send(sql));
        await send('ROLLBACK TO SAVEPOINT own');
      }),
    );
    await expectEnd(false);
  });
});

it('leaves the class of the connection of MikroORM, so that a later spy works', async () => {
  const run = await withMikroOrm('transactional()');
  const { em } = app.get(MikroORM);
  const prototype = Object.getPrototypeOf(em.getConnection()) as ReturnType<typeof em.getConnection>;
  await em.fork().transactional((inner) => inner.getConnection().execute('SELECT 1'));
  expect(Object.hasOwn(prototype, 'constructor')).toBe(true);
  expect(Object.getPrototypeOf(em.getConnection())).toBe(prototype);

  await book(run, 2);
  jest.spyOn(prototype, 'commit').mockRejectedValue(new Error('stubbed'));
  expect(await book(run, 5)).toBe('stubbed');
});

const veto = () => Promise.reject(new Error('veto'));

describe('a subscriber of MikroORM', () => {
  it.each(['transactional()', 'commit() and rollback()'] as const)(
    'that throws before the COMMIT frees the key, with %s',
    async (style) => {
      expect(await book(await withMikroOrm(style, { beforeTransactionCommit: veto }), 2)).toBe('veto');
      await expectEnd(false);
    },
  );

  it('that throws before the COMMIT leaves the open transaction its lock', async () => {
    const run = await withMikroOrm('commit() alone', { beforeTransactionCommit: veto });
    expect([await book(run, 2), await isHeld()]).toEqual(['veto', true]);
  });

  it.each(['transactional()', 'commit() and rollback()', 'commit() alone'] as const)(
    'that throws after the COMMIT frees the key and keeps afterCommit(), with %s',
    async (style) => {
      const run = await withMikroOrm(style, { afterTransactionCommit: veto });
      // Kysely refuses the rollback of a committed transaction.
      expect(await book(run, 2)).toMatch(/veto|already committed/);
      await expectEnd(true);
    },
  );

  it('runs under the lock after the COMMIT', async () => {
    const seen: boolean[] = [];
    const afterTransactionCommit = async () => void seen.push(await isHeld());
    await book(await withMikroOrm('transactional()', { afterTransactionCommit }), 2);
    expect(seen).toEqual([true]);
  });
});
