import type { INestApplication } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { LockModule } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { startBrowser } from '../dashboard/browser';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import { metadataOf } from './additions';
import { loaderOf } from './page';

describe('the page about the live page', () => {
  let redis: RedisServer;
  let app: INestApplication;
  const before = { ...process.env };

  beforeAll(async () => {
    redis = await startRedis();
    process.env.LOCKS_PASSWORD = 'sésame: open';
    const { imports } = metadataOf('docs/dashboard.md', loaderOf('docs/dashboard.md'));
    const locks = LockModule.forRoot({ strategy: redisLock({ url: redis.url }) });
    app = await NestFactory.create(
      { module: class {}, imports: [locks, ...imports] },
      { logger: false, abortOnError: false },
    );
    await app.listen(0, '127.0.0.1');
  });
  afterAll(async () => {
    process.env = before;
    await app.close();
    await redis.stop();
  });

  it('opens in a browser with the password', async () => {
    const browser = await startBrowser();
    try {
      const url = `${await app.getUrl()}/locks`;
      const open = async (password: string) => {
        const context = await browser.newContext({ httpCredentials: { username: 'admin', password } });
        const page = await context.newPage();
        return { page, status: (await page.goto(url))?.status() };
      };
      expect((await open('sesame')).status).toBe(401);
      const { page, status } = await open('sésame: open');
      expect(status).toBe(200);
      await page.getByText('Nothing is stuck.').waitFor();
    } finally {
      await browser.close();
    }
  });

  it('makes a browser ask for the password', async () => {
    const { status, headers } = await fetch(`${await app.getUrl()}/locks`);
    expect([status, headers.get('www-authenticate')]).toEqual([401, 'Basic realm="Locks", charset="UTF-8"']);
  });
});
