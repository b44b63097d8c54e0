/** The warning of a long wait blames neither a holder nor the store for what has happened in this process. */
import { ConsoleLogger } from '@nestjs/common';
import type { TestingModule } from '@nestjs/testing';
import { LockService, type LockStrategyFactory } from 'nestjs-distributed-lock';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import type { DataSource } from 'typeorm';
import { eventually } from '../support/eventually';
import { printed } from '../support/printed';
import { StatementProxy } from '../support/statement-proxy';
import { compileWithDataSource } from '../support/typeorm/application';
import { describeOnDatabases } from '../support/typeorm/lock-bench';

const apps: TestingModule[] = [];
const realNow = performance.now.bind(performance);

async function start(dataSource: DataSource, strategy: LockStrategyFactory): Promise<LockService> {
  const app = await compileWithDataSource(dataSource, { strategy, shutdownTimeout: 0 });
  app.useLogger(new ConsoleLogger());
  apps.push(await app.init());
  return app.get(LockService);
}

async function warning(): Promise<string> {
  await eventually('a wait is logged', () => printed().includes('has waited'));
  return /has waited.*/.exec(printed())?.[0] ?? '';
}

describeOnDatabases('a long wait', (bench, isPostgres) => {
  afterEach(async () => {
    await Promise.all(apps.splice(0).map((app) => app.close()));
    jest.restoreAllMocks();
  });

  it.each([
    ['sqlLock', () => sqlLock({ url: bench.server.url, timeout: '10m' })],
    ['typeormLock', () => typeormLock()],
  ])('is not logged for a free lock of %s after a blocked event loop', async (key, strategy) => {
    const locks = await start(await bench.openDataSource(), strategy());
    const options = { waitTime: '10m', ttl: '1h' };
    const call = locks.run(key, () => 'ran', options);
    // The loop is blocked until the next check is due, and the clock makes six minutes of that.
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 150);
    jest.spyOn(performance, 'now').mockImplementation(() => realNow() + 360_000);
    expect(await call).toBe('ran');
    await locks.inspect(key);
    expect(printed()).not.toContain('has waited');

    const lease = await locks.acquire(key, options);
    const waiting = locks.run(key, () => undefined, { waitTime: '4s' }).catch(String);
    expect(await warning()).toMatch(/held by .* move slow work out of the locked method/);
    await lease.release();
    await waiting;
  });

  describe('with typeormLock', () => {
    const WAIT = { waitTime: '4s' };

    it('names the pool that waiting transactions fill, and the holder', async () => {
      const dataSource = await bench.openDataSource({ poolSize: 2 });
      const locks = await start(dataSource, typeormLock());
      const lease = await (await start(await bench.openDataSource(), typeormLock())).acquire('order');
      // The requests keep the pool full for longer than a question waits for a connection.
      const request = () =>
        dataSource.transaction(() => locks.run('order', () => 1, { waitTime: '12s' })).catch(String);
      const requests = [request(), request(), request()];
      const text = await warning().finally(() => lease.release());
      await Promise.all(requests);
      expect(text).toMatch(/held by database session .* had all 2 connections of the pool/);
      expect(text).not.toMatch(/may be down|no connection to/);
    });

    it('names the pool that other work fills', async () => {
      const dataSource = await bench.openDataSource({ poolSize: 2 });
      const locks = await start(dataSource, typeormLock());
      const runners = [dataSource.createQueryRunner(), dataSource.createQueryRunner()];
      await Promise.all(runners.map((runner) => runner.connect()));
      const call = locks.run('order', () => 1, WAIT).catch(String);
      const text = await warning().finally(() => Promise.all(runners.map((runner) => runner.release())));
      await call;
      expect(text).toContain('All 2 connections of the pool are in use');
      expect(text).not.toMatch(/may be down|no connection to/);
    });

    it('names both causes if the pool is full and the database gives no answer', async () => {
      const dataSource = await bench.openDataSource({ poolSize: 1 });
      const locks = await start(dataSource, typeormLock());
      const runner = dataSource.createQueryRunner();
      await runner.connect();
      bench.server.pause();
      const call = locks.run('order', () => 1, WAIT).catch(String);
      const text = await warning().finally(() => (bench.server.resume(), runner.release()));
      await call;
      expect(text).toMatch(/it may be down.* connections of the pool are in use/);
    });

    if (isPostgres)
      it('looks at the lock through the full pool if no further connection can be opened', async () => {
        const proxy = await StatementProxy.open(bench.server.url);
        const dataSource = await bench.openDataSource({ poolSize: 1, more: { url: proxy.url } });
        const locks = await start(dataSource, typeormLock());
        const runner = dataSource.createQueryRunner();
        await runner.connect();
        proxy.cause('lose the reply', /\0user\0/, 100);
        const inspection = locks.inspect('order');
        await eventually('a login fails', () => proxy.pending < 100);
        await runner.release();
        await expect(
          inspection.finally(() => dataSource.destroy().then(() => proxy.close())),
        ).resolves.toMatchObject({ key: 'order' });
      });

    it('says that a database without an answer may be down', async () => {
      const locks = await start(await bench.openDataSource(), typeormLock());
      bench.server.pause();
      const call = locks.run('order', () => 1, WAIT).catch(String);
      const text = await warning().finally(() => bench.server.resume());
      await call;
      expect(text).toContain('it may be down');
      expect(text).not.toContain('connections of the pool');
    });
  });
});
