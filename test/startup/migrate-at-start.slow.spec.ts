import { MikroORM } from '@mikro-orm/core';
import { Global, Injectable, Module, type ModuleMetadata, type Type } from '@nestjs/common';
import { LazyModuleLoader, NestFactory } from '@nestjs/core';
import { Transport } from '@nestjs/microservices';
import { Interval, ScheduleModule, SchedulerRegistry } from '@nestjs/schedule';
import { Test } from '@nestjs/testing';
import { ClsPluginTransactional } from '@nestjs-cls/transactional';
import type { Knex } from 'knex';
import { ClsModule } from 'nestjs-cls';
import {
  createLocks,
  dataLayerTransactions,
  DistributedLock,
  Leader,
  LockConfigurationError,
  LockModule,
  type LockModuleOptions,
  type LockStrategyFactory,
  memoryLock,
} from 'nestjs-distributed-lock';
import { clsTransactions } from 'nestjs-distributed-lock/cls';
import { mikroOrmTransactions } from 'nestjs-distributed-lock/mikro-orm';
import { lockTableMigration, sequelizeTransactions } from 'nestjs-distributed-lock/sequelize';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import {
  InstallDistributedLock1798156800000 as Install,
  typeormLock,
  typeormTransactions,
} from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { freePort } from '../../demo/databases/free-port';
import { runScript, storedDataOf } from '../releases/stored-data';
import { DATA_LAYERS } from '../support/cls/data-layers';
import { eventually } from '../support/eventually';
import { mikroOrmOptions, openSequelize } from '../support/orms/orms';
import { describeOnSql, type SqlScene } from '../support/sql-locks';

/** A way to lock that needs a table, on an empty database. */
interface Setup extends ModuleMetadata {
  readonly options: LockModuleOptions;
  readonly migrate: () => Promise<unknown>;
  readonly close?: () => Promise<unknown>;
}

const released = storedDataOf('preview-4');
const leases = ({ url }: SqlScene) => sqlLock({ url });
const createFences = ({ url, id }: SqlScene) =>
  runScript(url, String(released.fences?.[`sequelize in ${id}`]?.creation));

async function withTypeorm({ id, url }: SqlScene, options: LockModuleOptions): Promise<Setup> {
  const dataSource = await new DataSource({ type: id, url, migrations: [Install] }).initialize();
  return {
    providers: [{ provide: DataSource, useValue: dataSource }],
    options,
    migrate: () => dataSource.runMigrations(),
    close: () => dataSource.destroy(),
  };
}

function withHost(name: keyof typeof DATA_LAYERS) {
  return async (scene: SqlScene): Promise<Setup> => {
    const { client, adapter, close } = DATA_LAYERS[name](scene.url);
    const providers = [{ provide: 'CLIENT', useValue: client }];
    const imports = [{ module: class Client {}, providers, exports: ['CLIENT'] }];
    return {
      imports: [ClsModule.forRoot({ plugins: [new ClsPluginTransactional({ imports, adapter })] })],
      options: { strategy: leases(scene), transactions: clsTransactions() },
      migrate: () => createFences(scene),
      close: () => close(),
    };
  };
}

const SET_UPS = {
  async MikroORM(scene) {
    const orm = await MikroORM.init(mikroOrmOptions(scene.url));
    return {
      providers: [{ provide: MikroORM, useValue: orm }],
      options: { strategy: leases(scene), transactions: mikroOrmTransactions() },
      migrate: () => orm.schema.create(),
      close: () => orm.close(),
    };
  },
  async Sequelize(scene) {
    const sequelize = openSequelize(scene.url);
    return {
      providers: [{ provide: 'SEQUELIZE', useValue: sequelize }],
      options: { strategy: leases(scene), transactions: sequelizeTransactions() },
      migrate: () => lockTableMigration.up(sequelize),
      close: () => sequelize.close(),
    };
  },
  Prisma: withHost('Prisma'),
  Drizzle: withHost('Drizzle'),
  Knex: withHost('Knex'),
  Kysely: withHost('Kysely'),
  async 'an own data layer'(scene) {
    const { client, close } = DATA_LAYERS.Knex(scene.url);
    const knex = client as Knex;
    const transactions = dataLayerTransactions<Knex>(() => ({
      transaction: (work) => knex.transaction(work, { isolationLevel: 'read committed' }),
      query: async (sql, tx = knex): Promise<unknown> => tx.raw(sql),
      enter: (_tx, method) => method(),
      leave: (work) => work(),
    }));
    return {
      options: { strategy: leases(scene), transactions },
      migrate: () => createFences(scene),
      close: () => close(),
    };
  },
  'typeormTransactions()': (scene) =>
    withTypeorm(scene, { strategy: leases(scene), transactions: typeormTransactions() }),
  'typeormLock()': (scene) =>
    withTypeorm(scene, { strategy: typeormLock(), transactions: typeormTransactions() }),
  async 'sqlLock() with createTable: false'(scene) {
    const strategy = sqlLock({ url: scene.url, createTable: false });
    const setUp = await withTypeorm(scene, { strategy, transactions: typeormTransactions() });
    await setUp.migrate();
    return { ...setUp, migrate: () => runScript(scene.url, String(released.leases?.[scene.id]?.creation)) };
  },
} satisfies Record<string, (scene: SqlScene) => Promise<Setup>>;

const QUIET = { logger: false, abortOnError: false } as const;

const STARTS = {
  'an application context': (root) => NestFactory.createApplicationContext(root, QUIET),
  async 'an HTTP application'(root) {
    const application = await NestFactory.create(root, QUIET);
    await application.listen(0, '127.0.0.1');
    return application;
  },
  async 'a microservice'(root) {
    const options = { host: '127.0.0.1', port: await freePort() };
    const service = await NestFactory.createMicroservice(root, {
      ...QUIET,
      transport: Transport.TCP,
      options,
    });
    await service.listen();
    return service;
  },
  'a testing module': async (root) => (await Test.createTestingModule({ imports: [root] }).compile()).init(),
} satisfies Record<string, (root: Type) => Promise<{ close(): Promise<void> }>>;

describeOnSql('a migration in onModuleInit', (scene) => {
  let steps: string[];
  let ends: (() => Promise<unknown> | undefined)[];

  @Injectable()
  class Orders {
    @DistributedLock('order', { transaction: true })
    async place(step: string): Promise<void> {
      steps.push(step);
    }

    @Leader('leader', { strategy: 'memory' })
    lead(): void {
      steps.push('leader');
    }

    @Interval('tick', 3_600_000)
    tick(): void {}
  }

  beforeEach(() => void ([steps, ends] = [[], []]));
  afterEach(async () => {
    for (const end of ends.reverse()) await end();
  });

  interface Plan {
    /** The module whose hook migrates. */
    readonly migratesIn?: 'root' | 'feature' | 'global';
    /** Runs in `onModuleInit` of the root module, after its migration. */
    readonly then?: (orders: Orders, loader: LazyModuleLoader) => Promise<unknown>;
    readonly start?: keyof typeof STARTS;
    readonly strategies?: Record<string, LockStrategyFactory>;
  }

  async function start(name: keyof typeof SET_UPS, plan: Plan) {
    const { imports = [], providers = [], options, migrate, close }: Setup = await SET_UPS[name](scene);
    ends.push(() => close?.());
    const migrateIn = async (place: Plan['migratesIn']) => plan.migratesIn === place && migrate();

    @Global()
    @Module({})
    class Everywhere {
      constructor(private readonly registry: SchedulerRegistry) {}

      onModuleInit = () => migrateIn('global');

      onApplicationBootstrap() {
        steps.push('bootstrap');
        // A start that fails later would leave it running.
        if (this.registry.doesExist('interval', 'tick')) this.registry.deleteInterval('tick');
      }
    }

    @Module({ imports, providers })
    class Feature {
      onModuleInit = () => migrateIn('feature');
    }

    const strategies = { memory: memoryLock(), ...plan.strategies };
    @Module({
      imports: [
        ScheduleModule.forRoot(),
        LockModule.forRoot({ ...options, strategies }),
        Everywhere,
        Feature,
      ],
      providers: [Orders],
    })
    class Root {
      constructor(
        private readonly orders: Orders,
        private readonly loader: LazyModuleLoader,
        registry: SchedulerRegistry,
      ) {
        const addInterval = registry.addInterval.bind(registry);
        registry.addInterval = (...job) => (steps.push('schedule'), addInterval(...job));
      }

      async onModuleInit() {
        steps.push('init');
        await migrateIn('root');
        await plan.then?.(this.orders, this.loader);
      }

      onApplicationBootstrap = () => this.orders.place('call at bootstrap');
    }

    const application = await STARTS[plan.start ?? 'an application context'](Root);
    ends.push(() => application.close());
  }

  const MISSING = {
    code: 'LOCK_CONFIGURATION',
    message: expect.stringMatching(/table.*distributed_lock/s) as string,
  };

  describe.each(Object.keys(SET_UPS) as (keyof typeof SET_UPS)[])('with %s', (name) => {
    it('lets the application start, and its later hooks take locks', async () => {
      await start(name, { migratesIn: 'root', then: (orders) => orders.place('call at init') });
      expect(steps).toEqual(expect.arrayContaining(['call at init', 'call at bootstrap', 'schedule']));
      await eventually('it leads', () => steps.includes('leader'));
    });

    it('is needed: without it, the start fails before leaders and jobs', async () => {
      await expect(start(name, {})).rejects.toMatchObject(MISSING);
      expect(steps).toEqual(['init']);
    });

    it('is named by the error of a call that comes before it', async () => {
      await expect(start(name, { then: (orders) => orders.place('early') })).rejects.toMatchObject({
        ...MISSING,
        message: expect.stringMatching(/migration|--leases/) as string,
      });
      expect(steps).toEqual(['init']);
    });
  });

  if (!scene.isPostgres) return;

  describe.each(['Sequelize', 'typeormLock()'] as const)('with %s', (name) => {
    it.each(['feature', 'global'] as const)('works in a %s module', async (migratesIn) => {
      await start(name, { migratesIn, then: (orders) => orders.place('call at init') });
      expect(steps).toContain('call at init');
    });

    it.each(Object.keys(STARTS) as (keyof typeof STARTS)[])('is awaited by %s', async (kind) => {
      await expect(start(name, { start: kind })).rejects.toMatchObject(MISSING);
      expect(steps).toEqual(['init']);
      await start(name, { start: kind, migratesIn: 'root' });
      expect(steps).toContain('call at bootstrap');
    });

    it('serves a module that a later hook loads lazily', async () => {
      @Module({ providers: [Orders] })
      class Lazy {}
      await start(name, {
        migratesIn: 'feature',
        then: async (_orders, loader) => (await loader.load(() => Lazy)).get(Orders).place('lazy'),
      });
      expect(steps).toContain('lazy');
    });
  });

  const connecting = (connect: () => Promise<void>): Record<string, LockStrategyFactory> => ({
    own: (nest) => Object.assign(memoryLock()(nest), { connect }),
  });

  it('connects the other strategies once', async () => {
    const connect = jest.fn(async () => undefined);
    await start('typeormLock()', { migratesIn: 'root', strategies: connecting(connect) });
    expect(connect).toHaveBeenCalledTimes(1);
  });

  it('does not run if another strategy is refused, however late', async () => {
    const refusal = new LockConfigurationError('It can never work.');
    const strategies = connecting(() => new Promise((_resolve, reject) => setTimeout(reject, 300, refusal)));
    await expect(start('typeormLock()', { migratesIn: 'root', strategies })).rejects.toBe(refusal);
    expect(steps).toEqual([]);
  });

  it('may upgrade a table of version 1', async () => {
    await runScript(scene.url, String(storedDataOf('preview-1').postgres?.migration.join(';')));
    await expect(start('typeormLock()', {})).rejects.toThrow('has version 1');
    await start('typeormLock()', { migratesIn: 'root' });
    expect(steps).toContain('call at bootstrap');
  });

  it('leaves no connection of sqlLock() open when the start fails', async () => {
    await expect(start('Sequelize', {})).rejects.toMatchObject(MISSING);
    await ends.pop()?.();
    const others =
      'SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()';
    await eventually('they close', async () => (await runScript(scene.url, others)).length === 0);
  });

  it('is not awaited by createLocks(), which has no hooks', async () => {
    const strategy = sqlLock({ url: scene.url, createTable: false });
    await expect(createLocks({ strategy })).rejects.toMatchObject(MISSING);
  });
});
