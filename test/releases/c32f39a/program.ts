import assert from 'node:assert/strict';
import { AsyncLocalStorage } from 'node:async_hooks';
import { execFile } from 'node:child_process';
import { setTimeout as sleep } from 'node:timers/promises';
import { promisify } from 'node:util';
import {
  CreateRequestContext,
  EntityRepository,
  EntitySchema,
  MikroORM,
  RequestContext,
  Transactional,
  TransactionPropagation,
} from '@mikro-orm/core';
import { MariaDbDriver } from '@mikro-orm/mariadb';
import { MySqlDriver } from '@mikro-orm/mysql';
import { getMikroORMToken, InjectRepository, MikroOrmModule } from '@mikro-orm/nestjs';
import { type EntityManager, PostgreSqlDriver } from '@mikro-orm/postgresql';
import { type INestApplication, Injectable, type OnApplicationShutdown } from '@nestjs/common';
import { Cron } from '@nestjs/schedule';
import { getConnectionToken, InjectModel, SequelizeModule } from '@nestjs/sequelize';
import { Test } from '@nestjs/testing';
import { TypeOrmModule } from '@nestjs/typeorm';
import { ObjectId } from 'bson';
import { createPool } from 'mysql2/promise';
import {
  afterCommit,
  type BeginOptions,
  createLocks,
  type DataLayer,
  type DataLayerOptions,
  type DataLayerTraits,
  dataLayerTransactions,
  DistributedLock,
  type Effects,
  escapeSegment,
  ExclusiveJob,
  Leader,
  type LeaderDecorator,
  type LeaderOptions,
  type Lease,
  LockEvents,
  type LockIntegrations,
  LockLostError,
  LockModule,
  LockService,
  LockStrategyProvider,
  LockTransactions,
  type LockTransactionsFactory,
  memoryLock,
  type NestedTransaction,
  outsideLocks,
  type QueryGate,
  type Statement,
  type TransactionObserver,
  type TransactionRequest,
} from 'nestjs-distributed-lock';
import { LockTableSchema, mikroOrmTransactions } from 'nestjs-distributed-lock/mikro-orm';
import { redisLock } from 'nestjs-distributed-lock/redis';
import {
  lockTableMigration,
  type SequelizeMigration,
  sequelizeTransactions,
} from 'nestjs-distributed-lock/sequelize';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import {
  type DataLayerUnderTest,
  describeDataLayer,
  fireTick,
  LockTestingModule,
  replaceLocks,
  TestLocks,
} from 'nestjs-distributed-lock/testing';
import {
  InstallDistributedLock1798156800000,
  SpeedUpDistributedLock1798243200000,
  typeormLock,
  typeormTransactions,
} from 'nestjs-distributed-lock/typeorm';
import { Pool } from 'pg';
import { Sequelize, type Transaction } from 'sequelize';
import { Column, DataType, Model, Table } from 'sequelize-typescript';
import { DataSource } from 'typeorm';
import { type DatabaseScenes, inApplication, type SceneDatabase, type Scenes } from '../scene';

const FENCED = { transaction: true, waitTime: '1m' } as const;
const LAYER: DataLayerOptions = { waitTime: 60_000 };

function fail(): never {
  throw new Error('undone');
}

async function until(what: string, condition: () => boolean | Promise<boolean>): Promise<void> {
  const end = Date.now() + 30_000;
  while (!(await condition())) {
    assert.ok(Date.now() < end, `Waited in vain: ${what}.`);
    await sleep(10);
  }
}

function locksWith(url: string, transactions: LockTransactionsFactory) {
  return LockModule.forRoot({ strategy: sqlLock({ url, retryDelay: 5, idleTimeout: '1m' }), transactions });
}

async function isHeld(locks: LockService, key: string): Promise<boolean> {
  return (await outsideLocks(() => locks.inspect(key))).held;
}

const leader: LeaderDecorator = Leader('ticker', { ttl: 30_000, retryDelay: 10 } satisfies LeaderOptions);

@Injectable()
class Ticker {
  readonly terms: { signal: AbortSignal; lease: Lease }[] = [];

  @leader
  listen(signal: AbortSignal, lease: Lease): void {
    this.terms.push({ signal, lease });
  }
}

@Injectable()
class Settlement {
  runs = 0;

  @Cron('0 2 * * *', { timeZone: 'America/New_York' })
  @ExclusiveJob('settle', { oncePerTick: true })
  async settle(): Promise<void> {
    this.runs += 1;
  }
}

@Injectable()
class Notes {
  constructor(private readonly dataSource: DataSource) {}

  @DistributedLock('note:<id>', FENCED)
  async write(id: number, then?: () => unknown): Promise<void> {
    await this.dataSource.query(`INSERT INTO note VALUES (${id})`);
    await then?.();
  }
}

class Stock {
  id!: number;
  quantity!: number;
}

const StockSchema = new EntitySchema({
  class: Stock,
  properties: { id: { type: 'integer', primary: true }, quantity: { type: 'integer' } },
});

@Injectable()
class MikroStocks {
  constructor(
    @InjectRepository(Stock) private readonly stocks: EntityRepository<Stock>,
    readonly orm: MikroORM,
  ) {}

  @DistributedLock('stock:<id>', FENCED)
  async decrease(id: number, then?: () => unknown): Promise<Stock> {
    const stock = await this.stocks.findOneOrFail(id);
    stock.quantity -= 1;
    await then?.();
    return stock;
  }

  @DistributedLock('stock:<id>', { ...FENCED, batch: 5 })
  async sell(id: number, amounts: number[]): Promise<number[]> {
    const stock = await this.stocks.findOneOrFail(id);
    return amounts.map((amount) => (stock.quantity -= amount));
  }

  @DistributedLock('stock:<id>', FENCED)
  async cached(id: number): Promise<number> {
    return (await this.stocks.findOneOrFail(id, { cache: 60_000 })).quantity;
  }

  @CreateRequestContext()
  @DistributedLock('stock:<id>', FENCED)
  async inJob(id: number): Promise<void> {
    (await this.stocks.findOneOrFail(id)).quantity -= 1;
  }

  @Transactional({ propagation: TransactionPropagation.NESTED })
  async emptyAndFail(id: number): Promise<void> {
    await this.stocks.nativeUpdate(id, { quantity: 0 });
    fail();
  }

  @DistributedLock('health', { transaction: false })
  async ping(): Promise<string> {
    return 'pong';
  }
}

interface MikroShop {
  readonly stocks: MikroStocks;
  readonly locks: LockService;
  readonly em: EntityManager;
  readonly request: <T>(work: () => Promise<T>) => Promise<T>;
  readonly stored: (id: number) => Promise<number>;
}

/** Creates the tables, and the stocks 1 and 2 with 100 pieces each. Resolves to the options of the ORM. */
async function migrateMikroOrm({ type, url }: SceneDatabase) {
  const driver = { postgres: PostgreSqlDriver, mariadb: MariaDbDriver, mysql: MySqlDriver }[type];
  const options = {
    driver: driver as typeof PostgreSqlDriver,
    clientUrl: url,
    entities: [StockSchema, LockTableSchema],
  };
  const orm = await MikroORM.init(options);
  try {
    await orm.schema.createSchema();
    await orm.em.fork().insertMany(
      Stock,
      [1, 2].map((id) => ({ id, quantity: 100 })),
    );
  } finally {
    await orm.close();
  }
  return options;
}

async function withMikroOrm(database: SceneDatabase, work: (shop: MikroShop) => Promise<void>) {
  const imports = [
    MikroOrmModule.forRoot(await migrateMikroOrm(database)),
    MikroOrmModule.forFeature([Stock]),
    locksWith(database.url, mikroOrmTransactions(LAYER)),
  ];
  await inApplication({ imports, providers: [MikroStocks] }, (app) => {
    const em = app.get(MikroORM).em as EntityManager;
    return work({
      stocks: app.get(MikroStocks),
      locks: app.get(LockService),
      em,
      request: (inside) => RequestContext.create(em, inside),
      stored: async (id) => (await em.fork().findOneOrFail(Stock, id)).quantity,
    });
  });
}

@Table({ tableName: 'shelf', timestamps: false })
class Shelf extends Model {
  @Column(DataType.INTEGER)
  declare quantity: number;
}

@Injectable()
class Shelves {
  constructor(@InjectModel(Shelf) private readonly shelves: typeof Shelf) {}

  @DistributedLock('shelf:<id>', FENCED)
  async decrease(id: number, options: { transaction?: Transaction; next?: () => unknown } = {}) {
    const shelf = await this.shelves.findByPk(id, { rejectOnEmpty: true });
    await shelf.update({ quantity: shelf.quantity - 1 });
    await options.next?.();
  }
}

interface SequelizeShop {
  readonly shelves: Shelves;
  readonly locks: LockService;
  readonly sequelize: Sequelize;
  readonly stored: (id: number) => Promise<number>;
}

/** Runs the migration as `sequelize-cli` and Umzug do, and undoes it, which keeps the table. */
async function migrateSequelize(url: string): Promise<void> {
  const sequelize = new Sequelize(url, { logging: false });
  const migration: SequelizeMigration = lockTableMigration;
  try {
    assert.equal(migration.name, 'create-distributed-lock');
    await migration.up(sequelize.getQueryInterface());
    await migration.up({ context: sequelize.getQueryInterface() });
    await migration.down(sequelize.getQueryInterface());
    await sequelize.query('CREATE TABLE shelf (id int PRIMARY KEY, quantity int)');
    await sequelize.query('INSERT INTO shelf VALUES (1, 100), (2, 100)');
  } finally {
    await sequelize.close();
  }
}

async function withSequelize({ url }: SceneDatabase, work: (shop: SequelizeShop) => Promise<void>) {
  await migrateSequelize(url);
  const imports = [
    SequelizeModule.forRoot({ uri: url, models: [Shelf], logging: false }),
    SequelizeModule.forFeature([Shelf]),
    locksWith(url, sequelizeTransactions({ waitTime: '1m' })),
  ];
  await inApplication({ imports, providers: [Shelves] }, (app) =>
    work({
      shelves: app.get(Shelves),
      locks: app.get(LockService),
      sequelize: app.get(getConnectionToken()),
      stored: async (id) => (await Shelf.findByPk(id, { rejectOnEmpty: true })).quantity,
    }),
  );
}

interface Tx {
  query(sql: string): Promise<unknown>;
}

/** A data layer for the pools of `pg` and `mysql2`. */
class Database implements OnApplicationShutdown {
  private readonly current = new AsyncLocalStorage<Tx | undefined>();
  private readonly pool: Tx & { end(): Promise<void> };
  private readonly connect: () => Promise<Tx & { release(): void }>;
  readonly layer: DataLayer<Tx>;

  constructor({ type, url }: SceneDatabase) {
    if (type === 'postgres') {
      const pool = new Pool({ connectionString: url })
        .on('error', () => undefined)
        .on('connect', (client) => client.on('error', () => undefined));
      [this.pool, this.connect] = [pool, () => pool.connect()];
    } else {
      const pool = createPool(url);
      [this.pool, this.connect] = [pool, () => pool.getConnection()];
    }
    this.layer = {
      transaction: (work, options) => this.transaction(work, options),
      query: (sql, tx = this.pool) => tx.query(sql),
      enter: (tx, method) => this.current.run(tx, method),
      leave: (work) => this.current.run(undefined, work),
      route: (tx, gate: QueryGate<Tx>) => ({
        query: (sql) =>
          gate.query(
            sql satisfies Statement,
            (text) => tx.query(text),
            (readOnly = this.pool) => readOnly.query(sql),
          ),
      }),
      aroundCall: (call) => call(),
      traits: { isMysql: type !== 'postgres', poolSize: 10 } satisfies DataLayerTraits,
    };
  }

  query(sql: string): Promise<unknown> {
    return (this.current.getStore() ?? this.pool).query(sql);
  }

  onApplicationShutdown(): Promise<void> {
    return this.pool.end();
  }

  private async transaction<T>(work: (tx: Tx) => Promise<T>, options: BeginOptions): Promise<T> {
    const client = await this.connect();
    try {
      if (options.isReadCommitted) await client.query('SET TRANSACTION ISOLATION LEVEL READ COMMITTED');
      await client.query('BEGIN');
      const result = await work(client);
      await client.query('COMMIT');
      return result;
    } catch (error) {
      await client.query('ROLLBACK').catch(() => undefined);
      throw error;
    } finally {
      client.release();
    }
  }
}

/** What the layer of a whole ORM calls. It only has to compile. */
export async function wholeOrm(tx: Tx, gate: QueryGate<Tx>, observer: TransactionObserver<Tx>) {
  observer.beforeBegin();
  observer.begun(tx, 'READ COMMITTED');
  const effects: Effects = { reads: ['stock'], writes: 'unknown' };
  const nested: NestedTransaction<Tx, unknown> = {
    tx: observer.joined(tx) ?? tx,
    begin: (outer, callback) => callback(outer),
    work: (inner, innerGate) =>
      innerGate.query(
        effects,
        (sql, newest = inner) => newest.query(sql),
        async () => [],
      ),
    outside: async () => tx.query(await gate.admit('SELECT 1')),
    isManual: false,
  };
  await gate.nested(nested);
  await gate.beforeCommit();
  const traits = { ignoresGivenText: false, needsOrder: true, refusesAfterEnd: false };
  return {
    savepoint: (outer, callback) => callback(outer),
    current: (args) => args.find((each): each is Tx => each === tx),
    watch: (given) => given.begun(tx),
    traits,
  } satisfies Partial<DataLayer<Tx>>;
}

export const SCENES: Scenes = {
  async 'leads in one application, and in the next after its end'({ redis: [url] }) {
    const metadata = () => ({
      imports: [LockModule.forRoot({ strategy: redisLock({ url, prefix: 'leaders:' }) })],
      providers: [Ticker],
    });
    const first = await (await Test.createTestingModule(metadata()).compile()).init();
    const ends: string[] = [];
    first.get(LockEvents).on('leadershipEnded', ({ key, reason, held }) => {
      ends.push(`${key} ${reason} ${held >= 0}`);
    });
    const { terms } = first.get(Ticker);
    await until('the first leads', () => terms.length === 1);
    await inApplication(metadata(), async (second) => {
      const tokens: (number | undefined)[] = [];
      second.get(LockEvents).on('leadershipGained', ({ token }) => void tokens.push(token));
      terms[0].lease.assertHeld();
      assert.equal(second.get(Ticker).terms.length, 0);
      await first.close();
      await until('the second leads', () => second.get(Ticker).terms.length === 1);
      assert.deepEqual([terms[0].signal.aborted, ends], [true, ['ticker stopped true']]);
      assert.ok(Number(tokens[0]) > Number(terms[0].lease.token));
    });
  },

  async 'aborts the signal of lead() when its work ends'() {
    await using locks = await createLocks({ strategy: memoryLock() });
    const signals: AbortSignal[] = [];
    await locks.lead('poller', async (signal) => void signals.push(signal));
    assert.equal(signals[0].aborted, true);
  },

  async 'escapes values and ObjectIds for keys'() {
    const id = new ObjectId('507f1f77bcf86cd799439011');
    assert.deepEqual([42, 42n, id].map(escapeSegment), ['42', '42', id.toHexString()]);
    assert.ok(!escapeSegment('a:b').includes(':'));
  },

  async 'shares test locks between applications, and fires a tick'() {
    const locks = new TestLocks();
    const providers = [Settlement, Ticker];
    const replaced = Test.createTestingModule({
      imports: [LockModule.forRoot({ strategy: memoryLock() })],
      providers,
    });
    assert.equal(replaceLocks(replaced, locks), locks);
    const builders = [
      replaced,
      Test.createTestingModule({ imports: [LockTestingModule.forTest({ locks })], providers }),
    ];
    const servers = await Promise.all(builders.map(async (builder) => (await builder.compile()).init()));
    try {
      await fireTick(servers, Settlement, 'settle');
      await fireTick(servers, Settlement, 'settle');
      assert.equal(servers[0].get(Settlement).runs + servers[1].get(Settlement).runs, 2);
      const terms = () => servers.flatMap((server) => server.get(Ticker).terms);
      await until('one leads', () => terms().length === 1);
      void locks.makeLost('ticker');
      await until('one leads again', () => terms().length === 2);
    } finally {
      await Promise.all(servers.map((server) => server.close()));
    }
  },

  async 'rolls back on SQLite under test locks, also after a loss'() {
    const imports = [
      TypeOrmModule.forRoot({ type: 'sqljs' }),
      LockTestingModule.forTest({ transactions: typeormTransactions() }),
    ];
    await inApplication({ imports, providers: [Notes] }, async (app) => {
      const [notes, dataSource] = [app.get(Notes), app.get(DataSource)];
      await dataSource.query('CREATE TABLE note (id int)');
      await notes.write(1, () => assert.rejects(notes.write(2, fail), /undone/));
      await assert.rejects(notes.write(3, fail), /undone/);
      await assert.rejects(
        notes.write(4, () => app.get(TestLocks).makeLost('note:4')),
        (error) => error instanceof LockLostError && typeof error.isRolledBack === 'boolean',
      );
      assert.deepEqual(await dataSource.query('SELECT id FROM note'), [{ id: 1 }]);
    });
  },

  async 'switches the integrations off, and tells own transactions the keys'() {
    const keys: unknown[] = [];
    class OwnTransactions extends LockTransactions {
      isActive = () => false;

      run<T>(request: TransactionRequest, work: () => Promise<T>): Promise<T> {
        keys.push(request.keys);
        return work();
      }
    }
    const integrations: LockIntegrations = { typeorm: false, cls: false, mikroOrm: false, sequelize: false };
    const locks = LockModule.forRoot({
      strategy: memoryLock(),
      transactions: () => new OwnTransactions(),
      integrations: { ...integrations, cls: 'false' },
      shutdownTimeout: '2s',
    });
    await inApplication({ imports: [locks] }, async (app) => {
      await app.get(LockService).run('report', () => undefined, FENCED);
      assert.deepEqual(keys, [['report']]);
      const strategies = app.get(LockStrategyProvider);
      assert.deepEqual([strategies.names, strategies.shutdownTimeout], [['default'], 2_000]);
      assert.equal(strategies.get('default').traits.scope, 'process');
    });
  },
};

export const DATABASE_SCENES: DatabaseScenes = {
  'reads fresh rows with MikroORM, and gives the caller its entities': (database) =>
    withMikroOrm(database, async ({ stocks, em, request, stored }) => {
      const guarded = () =>
        request(async () => {
          await em.findOneOrFail(Stock, 1);
          await stocks.decrease(1);
        });
      await Promise.all([guarded(), guarded(), guarded(), stocks.decrease(1), stocks.inJob(1)]);
      assert.equal(await stored(1), 95);

      await request(async () => {
        const before = await em.findOneOrFail(Stock, 1);
        const returned = await stocks.decrease(1);
        assert.deepEqual([before.quantity, returned.quantity], [94, 94]);
        returned.quantity = 50;
        await em.flush();
      });
      assert.equal(await stored(1), 50);

      await Promise.all([1, 2, 3].map((amount) => request(() => stocks.sell(1, [amount]))));
      assert.equal(await request(() => stocks.cached(1)), 44);
      await em.fork().nativeUpdate(Stock, 1, { quantity: 7 });
      assert.equal(await request(() => stocks.cached(1)), 7);
      assert.equal(await stocks.ping(), 'pong');
    }),

  'keeps the rules inside a lock with MikroORM': (database) =>
    withMikroOrm(database, async ({ stocks, locks, em, request, stored }) => {
      const writeAndFail = async () => {
        await em.flush();
        await em.execute('UPDATE stock SET quantity = 0 WHERE id = 1');
        await em.fork({ keepTransactionContext: true }).nativeUpdate(Stock, 1, { quantity: 1 });
        await outsideLocks(() => em.fork().nativeUpdate(Stock, 2, { quantity: 50 }));
        fail();
      };
      await assert.rejects(
        request(() => stocks.decrease(1, writeAndFail)),
        /undone/,
      );
      assert.deepEqual([await stored(1), await stored(2)], [100, 50]);

      const committed: number[] = [];
      await request(() =>
        stocks.decrease(1, async () => {
          afterCommit(async () => committed.push(await stored(1)));
          const savepoint = em.transactional(() => em.nativeUpdate(Stock, 2, { quantity: 0 }).then(fail));
          await assert.rejects(savepoint, /undone/);
          await assert.rejects(stocks.emptyAndFail(2), /undone/);
          await stocks.decrease(2);
        }),
      );
      await until('afterCommit runs', () => committed.length > 0);
      assert.deepEqual([committed, await stored(2)], [[99], 49]);

      const own = (then: () => void) =>
        request(() =>
          em.transactional(async () => {
            await stocks.decrease(1);
            assert.equal(await isHeld(locks, 'stock:1'), true);
            then();
          }),
        );
      await assert.rejects(own(fail), /undone/);
      await own(() => undefined);
      await request(async () => {
        await em.begin();
        await stocks.decrease(1);
        assert.equal(await isHeld(locks, 'stock:1'), true);
        await em.commit();
      });
      await stocks.decrease(1);
      assert.equal(await stored(1), 96);
    }),

  async 'fences in a named context of MikroORM'(database) {
    const options = { ...(await migrateMikroOrm(database)), registerRequestContext: false };
    const imports = [
      MikroOrmModule.forRoot({ ...options, contextName: 'reports' }),
      locksWith(database.url, mikroOrmTransactions()),
    ];
    await inApplication({ imports }, async (app) => {
      const { em } = app.get<MikroORM>(getMikroORMToken('reports'));
      const decrease = async () => void ((await em.findOneOrFail(Stock, 1)).quantity -= 1);
      await inReports(app, decrease, () => decrease().then(() => em.flush()));
      assert.equal((await em.fork().findOneOrFail(Stock, 1)).quantity, 99);
    });
  },

  'keeps the rules inside a lock with Sequelize': (database) =>
    withSequelize(database, async ({ shelves, sequelize, stored }) => {
      await Promise.all([1, 2, 3, 4].map(() => shelves.decrease(1)));
      const empty = (id: number, more = {}) => Shelf.update({ quantity: 0 }, { where: { id }, ...more });
      const writeAndFail = async () => {
        await empty(1, { transaction: null });
        await outsideLocks(() => Shelf.update({ quantity: 50 }, { where: { id: 2 } }));
        fail();
      };
      await assert.rejects(shelves.decrease(1, { next: writeAndFail }), /undone/);
      assert.deepEqual([await stored(1), await stored(2)], [96, 50]);

      const committed: number[] = [];
      const next = async () => {
        await assert.rejects(
          sequelize.transaction(() => empty(2).then(fail)),
          /undone/,
        );
        await sequelize.transaction(async (transaction) => {
          transaction.afterCommit(async () => void committed.push(await stored(1)));
          await shelves.decrease(2);
        });
      };
      await shelves.decrease(1, { next });
      await until('afterCommit runs', () => committed.length > 0);
      assert.deepEqual([committed, await stored(2)], [[95], 49]);
    }),

  'keeps a lock until the end of a transaction of Sequelize': (database) =>
    withSequelize(database, async ({ shelves, locks, sequelize, stored }) => {
      const managed = sequelize.transaction(async () => {
        await shelves.decrease(1);
        assert.deepEqual([await isHeld(locks, 'shelf:1'), await stored(1)], [true, 99]);
        fail();
      });
      await assert.rejects(managed, /undone/);

      const transaction = await sequelize.transaction();
      await shelves.decrease(1, { transaction });
      assert.deepEqual([await isHeld(locks, 'shelf:1'), await stored(1)], [true, 100]);
      await transaction.commit();
      await shelves.decrease(1);
      assert.equal(await stored(1), 98);
    }),

  async 'fences in a named connection of Sequelize'({ url }) {
    await migrateSequelize(url);
    const imports = [
      SequelizeModule.forRoot({ name: 'reports', uri: url, models: [Shelf], logging: false }),
      locksWith(url, sequelizeTransactions()),
    ];
    await inApplication({ imports }, async (app) => {
      const decrease = () => Shelf.decrement('quantity', { where: { id: 1 } });
      await inReports(app, decrease, decrease);
      assert.equal((await Shelf.findByPk(1))?.quantity, 99);
    });
  },

  async 'passes the contract with a data layer of its own'(database) {
    const subject: DataLayerUnderTest = {
      name: 'a pool',
      module: () => ({ providers: [{ provide: Database, useFactory: () => new Database(database) }] }),
      transactions: dataLayerTransactions((nest) => nest.get<Database>(Database).layer, LAYER),
      query: (sql, nest) => nest.get<Database>(Database).query(sql),
      isRouted: true,
    };
    const [cases, ends]: (() => Promise<void>)[][] = [[], []];
    describeDataLayer(subject, {
      describe: (_title, body) => body(),
      it: (_title, body) => void cases.push(body),
      afterEach: (body) => void ends.push(body),
      afterAll: (body) => void ends.push(body),
    });
    try {
      assert.ok(cases.length > 10);
      for (const play of cases) await play();
    } finally {
      for (const end of ends) await end();
    }
  },

  async 'migrates to version 4, and clears the rows of typeormLock with the command'({ type, url, command }) {
    const migrations = [InstallDistributedLock1798156800000, SpeedUpDistributedLock1798243200000];
    const database = () => TypeOrmModule.forRoot({ type, url, migrations, migrationsRun: true });
    const before = [
      database(),
      LockModule.forRoot({ strategy: typeormLock(), transactions: typeormTransactions() }),
    ];
    await inApplication({ imports: before, providers: [Notes] }, async (app) => {
      const dataSource = app.get(DataSource);
      await dataSource.query('CREATE TABLE note (id int)');
      await app.get(Notes).write(1);
      await dataSource.undoLastMigration();
      const [{ name }] = await dataSource.runMigrations();
      assert.equal(name, 'SpeedUpDistributedLock1798243200000');
      await app.get(Notes).write(1);
    });
    const args = [...command, 'clear-typeorm', '--yes', '--timeout', '30s', '--url', url];
    assert.match(
      (await promisify(execFile)(process.execPath, args)).stdout,
      /Deleted [01] rows? of typeormLock/,
    );
    const after = [database(), locksWith(url, typeormTransactions())];
    await inApplication({ imports: after, providers: [Notes] }, async (app) => {
      await app.get(Notes).write(1);
      assert.equal((await app.get(DataSource).query<unknown[]>('SELECT id FROM note')).length, 3);
    });
  },
};

/** Commits one piece of work in the database `reports`, and rolls the other back. */
async function inReports(app: INestApplication, kept: () => unknown, undone: () => Promise<unknown>) {
  const run = (work: () => unknown) => app.get(LockService).run('report', work, { transaction: 'reports' });
  await run(kept);
  await assert.rejects(
    run(() => undone().then(fail)),
    /undone/,
  );
}
