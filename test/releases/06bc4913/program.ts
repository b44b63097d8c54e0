import assert from 'node:assert/strict';
import { AsyncLocalStorage } from 'node:async_hooks';
import { Injectable, type ModuleMetadata } from '@nestjs/common';
import { TypeOrmModule } from '@nestjs/typeorm';
import { DistributedLock, LockModule, LockService, outsideLocks } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { InstallDistributedLock1798156800000, typeormLock } from 'nestjs-distributed-lock/typeorm';
import { DataSource, type EntityManager, EntitySchema, type QueryRunner } from 'typeorm';
import { type DatabaseScenes, inApplication, type SceneDatabase, type Scenes } from '../scene';

const Parcel = new EntitySchema<{ id: number }>({
  name: 'parcel',
  columns: { id: { type: 'int', primary: true } },
});

@Injectable()
class Depot {
  constructor(readonly source: DataSource) {}

  @DistributedLock('parcel:<id>', { waitTime: '1m' })
  async accept(_context: { manager: EntityManager }, id: number): Promise<void> {
    await this.source.manager.insert(Parcel, { id });
  }

  @DistributedLock('depot', { waitTime: '1m' })
  async run(work: () => Promise<unknown>): Promise<unknown> {
    return work();
  }
}

function inDepot({ type, url }: SceneDatabase, work: (depot: Depot) => Promise<void>): Promise<void> {
  const migrations = [InstallDistributedLock1798156800000];
  const imports: ModuleMetadata['imports'] = [
    TypeOrmModule.forRoot({ type, url, entities: [Parcel], migrations, migrationsRun: true, poolSize: 4 }),
    LockModule.forRoot({ strategy: typeormLock() }),
  ];
  return inApplication({ imports, providers: [Depot] }, async (app) => {
    await app.get(DataSource).query('CREATE TABLE parcel (id int PRIMARY KEY)');
    await work(app.get(Depot));
  });
}

export const SCENES: Scenes = {
  async 'inspects a key as it is spelled'({ redis: [url] }) {
    await inApplication({ imports: [LockModule.forRoot({ strategy: redisLock({ url }) })] }, async (app) => {
      const locks = app.get(LockService);
      const key = 'label:0B9E6F5C-3A1D-4C7E-9F2B-8D4A6C1E5B7F';
      const inspect = async (): Promise<boolean> => (await locks.inspect(key, { normalize: false })).held;
      assert.equal(await locks.run(key, inspect, { normalize: false }), true);
    });
  },
};

export const DATABASE_SCENES: DatabaseScenes = {
  async 'gives each call and its end hook the tenant of its caller, in a busy pool'(database) {
    await inDepot(database, async (depot) => {
      const { source } = depot;
      const [variable, value, sleep] =
        database.type === 'postgres'
          ? ['app.tenant', "current_setting('app.tenant', true)", 'pg_sleep']
          : ['@tenant', '@tenant', 'sleep'];
      const tenant = new AsyncLocalStorage<string>();
      const check = async ({ manager }: DataSource | QueryRunner): Promise<void> =>
        assert.equal(
          (await manager.query<{ name: string }[]>(`SELECT ${value} AS name`))[0].name,
          tenant.getStore(),
        );
      source.subscribers.push({
        afterTransactionStart: ({ queryRunner }) =>
          queryRunner.query(`SET ${variable} = '${tenant.getStore()}'`),
        async afterTransactionCommit({ queryRunner }) {
          await Promise.all(Array.from({ length: 8 }, () => source.query(`SELECT ${sleep}(0.02)`)));
          await check(queryRunner);
          await queryRunner.query(`SET ${variable} = ''`);
        },
      });
      await Promise.all(['a', 'b'].map((name) => tenant.run(name, () => depot.run(() => check(source)))));
    });
  },

  async 'joins the transaction in a context argument, unless outsideLocks() leaves it'(database) {
    await inDepot(database, async (depot) => {
      const runner = depot.source.createQueryRunner();
      await runner.startTransaction('READ COMMITTED');
      await outsideLocks(() => depot.accept({ manager: runner.manager }, 1));
      await depot.accept({ manager: runner.manager }, 2);
      await runner.rollbackTransaction();
      await runner.release();
      assert.equal((await depot.source.manager.find(Parcel)).map(({ id }) => id).join(), '1');
    });
  },

  async 'tells the commit of a runner, with its data, once others can read its rows'(database) {
    await inDepot(database, async (depot) => {
      const { source } = depot;
      const heard: string[] = [];
      await depot.run(async () => {
        const runner = source.createQueryRunner();
        source.subscribers.push({
          async afterTransactionCommit({ queryRunner }) {
            if (queryRunner !== runner) return;
            heard.push(`${runner.data['user']} ${await outsideLocks(() => source.manager.count(Parcel))}`);
          },
        });
        runner.data['user'] = 'ada';
        await runner.startTransaction();
        await runner.manager.save(Parcel, { id: 1 });
        await runner.commitTransaction();
        await runner.release();
      });
      assert.equal(heard.join(), 'ada 1');
    });
  },
};
