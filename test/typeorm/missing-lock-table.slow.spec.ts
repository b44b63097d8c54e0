import { randomUUID } from 'node:crypto';
import { Injectable, Module, type Provider } from '@nestjs/common';
import { Test, type TestingModule } from '@nestjs/testing';
import { getDataSourceToken } from '@nestjs/typeorm';
import { DistributedLock, LockModule } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { sharedRedis, type SharedServer } from '../support/servers/shared-server';
import { DATABASES, LockBench, outcome } from '../support/typeorm/lock-bench';

/** Other files lock the same keys in the shared Redis. */
const prefix = `test-${randomUUID()}`;

@Injectable()
class Refunds {
  @DistributedLock((id: string) => `refund:${id}`, { transaction: true })
  async pay(_id: string): Promise<void> {}
}

@Injectable()
class Orders {
  @DistributedLock('order:<_id>', { transaction: true })
  async place(_id: string): Promise<string> {
    return Promise.resolve('placed');
  }
}

describe.each(DATABASES)('transaction: true without the lock table on $database', ({ database, start }) => {
  let redis: SharedServer;
  let bench: LockBench;
  let applications: TestingModule[];

  beforeAll(async () => {
    redis = await sharedRedis();
    bench = await LockBench.open(start);
  });

  beforeEach(async () => {
    applications = [];
    const runner = bench.dataSource.createQueryRunner();
    await runner.query('DROP TABLE IF EXISTS distributed_lock');
    await runner.query('DELETE FROM migrations');
    await runner.release();
  });

  afterEach(async () => {
    for (const application of applications) await application.close();
    await bench.clear();
  });

  afterAll(async () => {
    await bench.close();
    await redis.stop();
  });

  async function startApplication(
    dataSource: DataSource,
    providers: Provider[] = [Orders],
  ): Promise<TestingModule> {
    @Module({
      providers: [{ provide: getDataSourceToken(), useValue: dataSource }],
      exports: [getDataSourceToken()],
    })
    class DataSourceModule {}

    const module = await Test.createTestingModule({
      imports: [
        DataSourceModule,
        LockModule.forRoot({
          strategy: redisLock({ url: redis.url, prefix }),
          transactions: typeormTransactions(),
        }),
      ],
      providers,
    }).compile();
    applications.push(module);
    return module.init();
  }

  it.each([
    ['template', Orders],
    ['function', Refunds],
  ])('stops the start for a method with a key %s, and names the migration', async (_key, provider) => {
    await expect(startApplication(await bench.openDataSource(), [provider])).rejects.toMatchObject({
      code: 'LOCK_CONFIGURATION',
      message: expect.stringContaining('InstallDistributedLock1798156800000') as string,
    });
  });

  if (database === 'PostgreSQL') {
    it('names the flag --schema if the data source has a schema', async () => {
      const dataSource = await bench.openDataSource({ more: { schema: 'public' } });
      await expect(startApplication(dataSource)).rejects.toThrow('--user NAME --schema NAME');
    });
  }

  it('starts when no method has a transaction', async () => {
    await startApplication(await bench.openDataSource(), []);
  });

  it.each(['synchronize', 'migrationsRun'])('starts with %s, which creates the table', async (option) => {
    const application = await startApplication(await bench.openDataSource({ more: { [option]: true } }));
    expect(await application.get(Orders).place(option)).toBe('placed');
  });

  it('starts when the data source is connected later', async () => {
    const dataSource = new DataSource(bench.dataSource.options);
    const application = await startApplication(dataSource);
    await dataSource.initialize();
    await dataSource.runMigrations();
    expect(await application.get(Orders).place('later')).toBe('placed');
    await dataSource.destroy();
  });

  it('starts when the database is down', async () => {
    const dataSource = await bench.openDataSource({ more: { migrationsRun: true } });
    await bench.server.kill();
    const application = await startApplication(dataSource);
    expect(await outcome(application.get(Orders).place('down'))).toBe('LOCK_UNAVAILABLE');
    await bench.server.restart();
  });
});
