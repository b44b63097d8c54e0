import { Injectable, type INestApplication, type Provider } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { Cron, ScheduleModule } from '@nestjs/schedule';
import { ExclusiveJob, LockModule, LockService, type LockStrategyFactory } from 'nestjs-distributed-lock';
import { LockDashboardModule } from 'nestjs-distributed-lock/dashboard';
import { quorumLock } from 'nestjs-distributed-lock/quorum';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { fireTick } from 'nestjs-distributed-lock/testing';
import { Client } from 'pg';
import type { Browser, Page } from 'playwright-core';
import { eventually } from '../support/eventually';
import { startPostgres, type PostgresServer } from '../support/servers/postgres-server';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import { startBrowser } from './browser';

class BankError extends Error {
  readonly code = 'E_BANK';
}

const YEARLY = ['0 2 1 7 *', { timeZone: 'UTC' }] as const;

@Injectable()
class Jobs {
  @Cron(...YEARLY)
  @ExclusiveJob('invoices', { oncePerTick: true })
  async invoices(): Promise<void> {}

  @Cron(...YEARLY)
  @ExclusiveJob('payouts', { oncePerTick: true })
  async payouts(): Promise<void> {}

  @Cron(...YEARLY)
  @ExclusiveJob('settle', { oncePerTick: true })
  settle(): Promise<void> {
    return Promise.reject(new BankError('card 4111 was refused'));
  }
}

describe('the jobs on the dashboard', () => {
  let nodes: RedisServer[];
  let postgres: PostgresServer;
  let browser: Browser;
  let page: Page;
  const apps: INestApplication[] = [];

  beforeAll(async () => {
    [postgres, browser, ...nodes] = await Promise.all([
      startPostgres(),
      startBrowser(),
      startRedis(),
      startRedis(),
      startRedis(),
    ]);
  });
  afterAll(() => Promise.all([browser.close(), postgres.stop(), ...nodes.map((node) => node.stop())]));
  beforeEach(async () => (page = await browser.newPage()));
  afterEach(async () => {
    await page.close();
    await stopAll();
  });

  async function start(strategy: LockStrategyFactory, providers: Provider[]): Promise<INestApplication> {
    const imports = [
      LockModule.forRoot({ strategy }),
      LockDashboardModule.forRoot({ guards: 'none' }),
      ScheduleModule.forRoot(),
    ];
    const module = { module: class Server {}, imports, providers };
    const app = await NestFactory.create(module, { logger: false, abortOnError: false });
    apps.push(app);
    await app.listen(0, '127.0.0.1');
    return app;
  }

  const stopAll = () => Promise.all(apps.splice(0).map((app) => app.close()));
  const row = async (key: string) =>
    (await page.locator('.job', { hasText: key }).innerText()).replace(/\s+/g, ' ');

  it.each([
    ['redisLock', () => redisLock({ url: nodes[0].url }), 'web-1'],
    ['sqlLock', () => sqlLock({ url: postgres.url }), `web-1 (${process.pid})`],
  ])('are there after a restart, on a server without jobs: %s', async (_name, strategy, server) => {
    const batch = await start(strategy(), [Jobs]);
    await fireTick([batch], Jobs, 'invoices');
    await expect(fireTick([batch], Jobs, 'settle')).rejects.toBeInstanceOf(BankError);
    await eventually('the records have both runs', async () => {
      const jobs = await batch.get(LockService).jobs();
      return jobs.length === 3 && jobs.filter(({ lastRun }) => lastRun?.endedAt !== undefined).length === 2;
    });
    await stopAll();

    const url = `${await (await start(strategy(), [])).getUrl()}/locks`;
    await page.goto(url);
    await page.getByRole('heading', { level: 1, name: 'settle failed.' }).waitFor();
    expect(await page.locator('.card').innerText()).toMatch(/Jobs in trouble[^]*settle[^]*Jobs[^]*invoices/);
    expect(await row('settle')).toContain(
      `ago on ${server}: BankError E_BANK message in the log of ${server}`,
    );
    expect(await row('invoices')).toMatch(/0 2 1 7 \* \(UTC\) succeeded .* ago on web-1/);
    expect(await row('payouts')).toMatch(/no run yet (Ju|at |in |now)/);
    expect(await (await fetch(`${url}/overview`)).text()).not.toContain('refused');

    await page.keyboard.press('j');
    await page.keyboard.press('Enter');
    await page.getByText('Jobs.settle', { exact: true }).waitFor();
    await page.getByRole('heading', { level: 1, name: 'settle failed' }).waitFor();
    expect(await page.getByLabel('Job', { exact: true }).innerText()).toMatch(/BankError E_BANK[^]*Next due/);
    await page.goto(`${url}#lock=payouts`);
    await page.getByRole('heading', { level: 1, name: 'payouts has not run yet' }).waitFor();
  });

  it('name the server that ran a tick which this one skipped, with sqlLock', async () => {
    const both = [
      await start(sqlLock({ url: postgres.url }), [Jobs]),
      await start(sqlLock({ url: postgres.url }), [Jobs]),
    ];
    await fireTick(both, Jobs, 'payouts');
    for (const app of both) {
      await page.goto(`${await app.getUrl()}/locks`);
      await page.locator('.job', { hasText: 'payouts' }).getByText(`ago on web-1 (${process.pid})`).waitFor();
    }
  });

  it('are there without the table of their records, which the page misses', async () => {
    const admin = new Client(postgres.url);
    await admin.connect();
    await (await start(sqlLock({ url: postgres.url }), [])).get(LockService).run('any', () => undefined);
    await admin.query('DROP TABLE IF EXISTS distributed_lock_job').finally(() => admin.end());
    const app = await start(sqlLock({ url: postgres.url, createTable: false }), [Jobs]);
    await page.goto(`${await app.getUrl()}/locks`);
    await page.getByText('PostgreSQL refuses to read the records of jobs').waitFor();
    expect(await row('payouts')).toContain('no run known');
  });

  it('are there before their first run with a strategy that keeps no records', async () => {
    const app = await start(quorumLock({ nodes: nodes.map(({ url }) => url) }), [Jobs]);
    await page.goto(`${await app.getUrl()}/locks`);
    expect(await row('payouts')).toContain('no run known');
  });
});
