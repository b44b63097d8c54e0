import type { INestApplication, Type } from '@nestjs/common';
import { ConfigService } from '@nestjs/config';
import { APP_GUARD, NestFactory } from '@nestjs/core';
import { LockModule } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { startBrowser } from '../dashboard/browser';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import { metadataOf } from './additions';
import { loaderOf } from './page';
import * as auth from './usual-auth';

const PAGE = 'docs/guides/dashboard.md';
const load = loaderOf(PAGE, { './auth': auth });

describe('the page about the dashboard', () => {
  let redis: RedisServer;
  let app: INestApplication;
  const before = { ...process.env };

  async function start(imports: Type[], globalGuards: Type[] = []): Promise<INestApplication> {
    const locks = LockModule.forRoot({ strategy: redisLock({ url: redis.url }) });
    const providers = globalGuards.map((useClass) => ({ provide: APP_GUARD, useClass }));
    const started = await NestFactory.create(
      { module: class {}, imports: [locks, ...imports], providers },
      { logger: false, abortOnError: false },
    );
    await started.listen(0, '127.0.0.1');
    return started;
  }

  beforeAll(async () => {
    redis = await startRedis();
    process.env.LOCKS_PASSWORD = 'sésame: open';
    app = await start(metadataOf(PAGE, load).imports);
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

  it.each(['', ' '])('refuses to start with the password %j', (password) => {
    const Guard = load('./basic-auth.guard')['BasicAuthGuard'] as Type<object>;
    expect(() => new Guard(new ConfigService({ LOCKS_PASSWORD: password }))).toThrow('LOCKS_PASSWORD');
  });

  describe.each([
    ['with', [auth.LoginGuard, auth.RolesGuard]],
    ['without', []],
  ])('%s global guards', (_, globalGuards) => {
    const password = `Basic ${Buffer.from('admin:sésame: open').toString('base64')}`;

    it.each([
      ['cookie', { cookie: 'session=user' }, { cookie: 'session=admin' }, [401, 403, 200]],
      ['bearer', { authorization: 'Bearer user' }, { authorization: password }, [401, 401, 200]],
    ])('admits only the administrator with the %s setup', async (kind, user, administrator, expected) => {
      const own = await start([auth.AuthModule, load(`./${kind}-page`)['locksPage'] as Type], globalGuards);
      try {
        for (const path of ['locks', 'locks/overview']) {
          const url = `${await own.getUrl()}/${path}`;
          const answers = await Promise.all(
            [{}, user, administrator].map((headers) => fetch(url, { headers })),
          );
          await Promise.all(answers.map((answer) => answer.text()));
          expect(answers.map(({ status }) => status)).toEqual(expected);
        }
      } finally {
        await own.close();
      }
    });
  });

  it('makes a browser ask for the password', async () => {
    const { status, headers } = await fetch(`${await app.getUrl()}/locks`);
    expect([status, headers.get('www-authenticate')]).toEqual([401, 'Basic realm="Locks", charset="UTF-8"']);
  });
});
