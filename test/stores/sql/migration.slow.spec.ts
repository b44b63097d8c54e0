import { randomBytes } from 'node:crypto';
import { Injectable, type INestApplicationContext } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { Cron, ScheduleModule } from '@nestjs/schedule';
import { TypeOrmModule } from '@nestjs/typeorm';
import { ExclusiveJob, LockModule, LockService } from 'nestjs-distributed-lock';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { fireTick } from 'nestjs-distributed-lock/testing';
import {
  InstallDistributedLock1798156800000,
  InstallSqlLock1798416000000,
  typeormLock,
} from 'nestjs-distributed-lock/typeorm';
import { DataSource, type MigrationInterface, type QueryRunner } from 'typeorm';
import { eventually } from '../../support/eventually';
import { cachePassword } from '../../support/servers/mysql-server';
import { describeOnSql, query } from '../../support/sql-locks';
import { lockRequest, outcome } from '../../support/typeorm/lock-bench';

const MIGRATION = 'InstallSqlLock1798416000000';
const TABLES = ['distributed_lock_job', 'distributed_lock_lease'];
const HELD = lockRequest('job', { waitTime: 0, ttl: 600_000 });

@Injectable()
class Settlement {
  runs = 0;

  @Cron('0 0 1 1 *', { timeZone: 'UTC' })
  @ExclusiveJob('job:settlement')
  settle(): Promise<void> {
    this.runs += 1;
    return Promise.resolve();
  }
}

describeOnSql('the migration of sqlLock', (scene) => {
  const { locks, isPostgres, id: type } = scene;
  const cleanUps: (() => unknown)[] = [];

  afterEach(async () => {
    for (const step of cleanUps.splice(0).reverse()) await step();
  });

  async function openSource(options: object = {}): Promise<DataSource> {
    const migrations = [InstallSqlLock1798416000000];
    const source = await new DataSource({ type, url: scene.url, migrations, ...options }).initialize();
    cleanUps.push(() => source.destroy());
    return source;
  }

  const migrate = async (options?: object): Promise<unknown> => (await openSource(options)).runMigrations();

  async function start(
    options: object,
    lockOptions: Parameters<typeof LockModule.forRoot>[0] = { strategy: sqlLock({ dataSource: 'default' }) },
  ): Promise<INestApplicationContext> {
    const dataSourceFactory = (): Promise<DataSource> => {
      const source = new DataSource({ type, url: scene.url, ...options });
      cleanUps.push(() => source.isInitialized && source.destroy());
      return source.initialize();
    };
    const imports = [
      TypeOrmModule.forRootAsync({ useFactory: () => ({ type }), dataSourceFactory }),
      LockModule.forRoot(lockOptions),
      ScheduleModule.forRoot(),
    ];
    const app = await NestFactory.createApplicationContext(
      { module: class App {}, imports, providers: [Settlement] },
      { abortOnError: false },
    );
    cleanUps.push(() => app.close());
    return app;
  }

  /** A user that may read and write the rows of these tables, and may create no table. */
  async function userOf(tables: readonly string[], schema?: string): Promise<string> {
    const name = `app_${randomBytes(4).toString('hex')}`;
    await query(
      scene.url,
      `CREATE USER ${name} ${isPostgres ? 'PASSWORD' : 'IDENTIFIED BY'} 'secret'`,
      ...(isPostgres ? ['REVOKE CREATE ON SCHEMA public FROM PUBLIC'] : []),
      ...(schema === undefined ? [] : [`GRANT USAGE ON SCHEMA ${schema} TO ${name}`]),
      ...tables.map(
        (table) => `GRANT SELECT, INSERT, UPDATE, DELETE ON ${schema ? `${schema}.` : ''}${table} TO ${name}`,
      ),
    );
    const url = Object.assign(new URL(scene.url), { username: name, password: 'secret' }).href;
    if (type === 'mysql') await cachePassword(url);
    return url;
  }

  async function tablesIn(schema = isPostgres ? "'public'" : 'DATABASE()'): Promise<string[]> {
    const rows = await query(
      scene.url,
      `SELECT table_name AS name FROM information_schema.tables WHERE table_schema = ${schema} AND table_name LIKE 'distributed%'`,
    );
    return rows.map(({ name }) => String(name)).sort();
  }

  async function expectLocksAndJobs(app: INestApplicationContext, jobTable: string): Promise<void> {
    await (await app.get(LockService).acquire('stock:1')).release();
    await fireTick([app], Settlement, 'settle');
    expect(app.get(Settlement).runs).toBe(1);
    await eventually(
      'the run is recorded',
      async () => (await query(scene.url, `SELECT id FROM ${jobTable}`)).length === 1,
    );
    expect(scene.log.filter((line) => /can't/.test(line))).toEqual([]);
  }

  it('lets a user with only the rights on rows lock and run jobs', async () => {
    await migrate();
    expect(await tablesIn()).toEqual(TABLES);
    await expectLocksAndJobs(await start({ url: await userOf(TABLES) }), 'distributed_lock_job');
  });

  it('works beside the migration of the lock table', async () => {
    await migrate({ migrations: [InstallDistributedLock1798156800000, InstallSqlLock1798416000000] });
    const jobs = sqlLock({ dataSource: 'default', resources: ['job'], createTable: false });
    const app = await start({}, { strategy: typeormLock(), strategies: { jobs } });
    await expectLocksAndJobs(app, 'distributed_lock_job');
  });

  it('keeps held locks and their tokens, also when it is reverted', async () => {
    await (await locks.open({ url: scene.url })).acquire(HELD);
    const rows = (): Promise<unknown> => query(scene.url, 'SELECT owner, token FROM distributed_lock_lease');
    const before = await rows();
    const source = await openSource();
    await source.runMigrations();
    await source.undoLastMigration();
    expect([await tablesIn(), await rows()]).toEqual([TABLES, before]);
    expect(await outcome((await locks.open({ dataSource: source })).acquire(HELD))).toBe('LOCK_BUSY');
  });

  it("neither blocks locks nor ends the migrations' transaction, if the tables exist", async () => {
    await migrate({ migrationsTableName: 'earlier' });
    await query(scene.url, 'CREATE TABLE note (id int)');
    const lock = await locks.open({ url: scene.url });
    class Before1700000000000 implements MigrationInterface {
      up = (runner: QueryRunner): Promise<unknown> => runner.query('INSERT INTO note VALUES (1)');
      down = (): Promise<void> => Promise.resolve();
    }
    class After1800000000000 extends Before1700000000000 {
      override up = async (): Promise<never> => {
        throw new Error(`the lock was ${await outcome(lock.acquire(HELD))}`);
      };
    }
    const migrations = [Before1700000000000, InstallSqlLock1798416000000, After1800000000000];
    await expect(migrate({ migrations })).rejects.toThrow('the lock was fine');
    expect(await query(scene.url, 'SELECT id FROM note')).toEqual([]);
  });

  it('needs no right to create tables that exist', async () => {
    await migrate();
    const runner = (await openSource({ url: await userOf(TABLES) })).createQueryRunner();
    await expect(new InstallSqlLock1798416000000().up(runner)).resolves.toBeUndefined();
  });

  it("is named by the error about a table that can't be created, only with TypeORM", async () => {
    await query(scene.url, 'CREATE TABLE other (id int)');
    const url = await userOf(['other']);
    await expect(start({ url })).rejects.toThrow(MIGRATION);
    await expect(start({ url }, { strategy: sqlLock({ url }) })).rejects.toThrow(MIGRATION);
    const withoutIt = { message: expect.not.stringContaining(MIGRATION) as string };
    await expect(locks.open({ url })).rejects.toMatchObject(withoutIt);
    // The migration would create the tables in another schema.
    const strategy = sqlLock({ dataSource: 'default', schema: 'elsewhere' });
    await expect(start({ url }, { strategy })).rejects.toMatchObject(withoutIt);
  });

  it('is named by the warning about a missing table of job records', async () => {
    await locks.open({ url: scene.url });
    const app = await start({ url: await userOf(['distributed_lock_lease']) });
    await fireTick([app], Settlement, 'settle');
    await eventually('the log names the migration', () => scene.log.some((line) => line.includes(MIGRATION)));
  });

  if (!isPostgres) return;

  it('creates the tables in the schema of the data source', async () => {
    await query(scene.url, 'CREATE SCHEMA "Shop"');
    await migrate({ schema: 'Shop' });
    expect([await tablesIn(), await tablesIn("'Shop'")]).toEqual([[], TABLES]);
    const app = await start({ url: await userOf(TABLES, '"Shop"'), schema: 'Shop' });
    await expectLocksAndJobs(app, '"Shop".distributed_lock_job');
  });

  it("doesn't hide a table that is later in the search path", async () => {
    await locks.open({ url: scene.url });
    await query(scene.url, 'CREATE SCHEMA first');
    await migrate({ extra: { options: '-c search_path=first,public' } });
    expect([await tablesIn(), await tablesIn("'first'")]).toEqual([TABLES, []]);
  });

  it('succeeds if another session creates the tables at the same time', async () => {
    const source = await openSource();
    const other = source.createQueryRunner();
    await other.startTransaction();
    await new InstallSqlLock1798416000000().up(other);
    const migrated = source.runMigrations();
    await eventually(
      'the migration waits',
      async () => (await query(scene.url, 'SELECT 1 FROM pg_locks WHERE NOT granted')).length > 0,
    );
    await other.commitTransaction();
    await expect(migrated).resolves.toHaveLength(1);
  });
});
