import { Injectable, type INestApplication } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { DistributedLock, LockModule, LockService } from 'nestjs-distributed-lock';
import { LockDashboardModule } from 'nestjs-distributed-lock/dashboard';
import { redisLock } from 'nestjs-distributed-lock/redis';
import type { Browser, Page } from 'playwright-core';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { eventually } from '../support/eventually';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import { startBrowser } from './browser';

@Injectable()
class CatalogImport {
  @DistributedLock('import:<supplier>', { waitTime: 60_000 })
  run(supplier: string, work: Promise<void>): Promise<void> {
    return supplier === '' ? Promise.resolve() : work;
  }
}

@Injectable()
class PriceSync {
  @DistributedLock('import:<supplier>', { waitTime: 60_000 })
  apply(supplier: string, work: Promise<void>): Promise<void> {
    return supplier === '' ? Promise.resolve() : work;
  }
}

describe('the dashboard of two servers', () => {
  let redis: RedisServer;
  let browser: Browser;
  let page: Page;
  let apps: INestApplication[];

  beforeAll(async () => {
    redis = await startRedis();
    browser = await startBrowser();
  });
  afterAll(() => Promise.all([browser.close(), redis.stop()]));
  beforeEach(async () => {
    apps = await Promise.all([start(redis.url), start(redis.url)]);
    page = await browser.newPage();
  });
  afterEach(async () => {
    await page.close();
    await Promise.all(apps.map((app) => app.close()));
  });

  /** The first server imports, the second one waits for it, and the second one's page is open. */
  async function importAndSync() {
    const [first, second] = apps as [INestApplication, INestApplication];
    const [imported, synced] = [gate(), gate()];
    const running = [first.get(CatalogImport).run('northwind', imported.passed)];
    const locks = second.get(LockService);
    await eventually('the import holds the lock', async () => (await locks.inspect('import:northwind')).held);
    running.push(second.get(PriceSync).apply('northwind', synced.passed));
    await page.goto(`${await second.getUrl()}/locks#lock=import%3Anorthwind`);
    await page.getByText(/^CatalogImport\.run on .+ has held it for/).waitFor();
    await page.locator('.queued').getByText('PriceSync.apply').waitFor();
    return { imported, synced, locks, done: () => Promise.all(running) };
  }

  it('follows the lock from one server to the other', async () => {
    const { imported, synced, done } = await importAndSync();
    imported.open();
    await page.getByText(/^PriceSync\.apply on .+ has held it for/).waitFor();
    expect(await page.locator('.queued').count()).toBe(0);
    synced.open();
    await done();
    await page.getByText('import:northwind is free').waitFor();
  });

  it('releases nothing when the holder that it showed is gone', async () => {
    const { imported, synced, locks, done } = await importAndSync();
    await page.getByRole('button', { name: 'Release…' }).click();
    imported.open();
    await eventually(
      'the second server has the lock',
      async () => (await locks.inspect('import:northwind')).waiters.length === 0,
    );
    await page.getByRole('button', { name: 'Release', exact: true }).click();
    await page.getByText('Not released: another call holds it by now.').waitFor();
    expect((await locks.inspect('import:northwind')).held).toBe(true);
    synced.open();
    await done();
  });

  it.each([
    ['an unknown strategy', 'lock=a&strategy=gone', 'The application has no strategy of that name.'],
    ['a key that no lock can have', `lock=${'a'.repeat(2_000)}`, 'The key is too long'],
  ])('says what is wrong with a link to %s, and asks once', async (_what, hash, reason) => {
    await page.clock.install();
    await page.goto(`${await apps[0].getUrl()}/locks#${hash}`);
    await page.getByRole('heading', { name: `This address can't be shown. ${reason}` }).waitFor();
    await page.evaluate(
      '{ const ask = fetch; window.asked = 0; window.fetch = (...all) => (asked++, ask(...all)); } 0',
    );
    await page.clock.runFor(10_000);
    expect(await page.evaluate('asked')).toBe(0);
    await page.getByRole('link', { name: 'All locks' }).click();
    await page.getByText('Nothing is stuck.').waitFor();
  });

  it('releases the lock of a running holder', async () => {
    const { imported, synced, done } = await importAndSync();
    await page.getByRole('button', { name: 'Release…' }).click();
    await page.getByRole('button', { name: 'Release', exact: true }).click();
    await page.getByText('Released the lock of CatalogImport.run').waitFor();
    await page.getByText(/PriceSync\.apply on .+ has held it for/).waitFor();
    imported.open();
    synced.open();
    await expect(done()).rejects.toThrow(/import:northwind/);
  });
});

async function start(url: string): Promise<INestApplication> {
  const module = {
    module: class Server {},
    imports: [
      LockModule.forRoot({ strategy: redisLock({ url }) }),
      LockDashboardModule.forRoot({ guards: 'none', release: true }),
    ],
    providers: [CatalogImport, PriceSync],
  };
  const app = await NestFactory.create(module, { logger: false, abortOnError: false });
  await app.listen(0, '127.0.0.1');
  return app;
}
