import { request as httpRequest } from 'node:http';
import {
  Injectable,
  Module,
  UnauthorizedException,
  VersioningType,
  type CallHandler,
  type CanActivate,
  type ExecutionContext,
  type INestApplication,
  type NestInterceptor,
} from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { FastifyAdapter } from '@nestjs/platform-fastify';
import helmet from 'helmet';
import { LockConfigurationError } from 'nestjs-distributed-lock';
import { LockDashboardModule, type LockDashboardOptions } from 'nestjs-distributed-lock/dashboard';
import type { Browser } from 'playwright-core';
import { map, type Observable } from 'rxjs';
import { startBrowser } from './browser';
import { SampleModule, SamplePictures } from './sample-page';

/** Accepts requests with the word that another module provides. */
@Injectable()
class Password {
  readonly text = 'sesame';
}

@Module({ providers: [Password], exports: [Password] })
class PasswordModule {}

@Injectable()
class PasswordGuard implements CanActivate {
  constructor(private readonly password: Password) {}

  canActivate(context: ExecutionContext): boolean {
    const request = context.switchToHttp().getRequest<{ headers: Record<string, string>; user?: unknown }>();
    if (request.headers['x-password'] !== this.password.text) throw new UnauthorizedException();
    request.user = { name: 'alice' };
    return true;
  }
}

/** Wraps every answer, as many applications do. */
class Wrapping implements NestInterceptor {
  intercept(_: ExecutionContext, next: CallHandler): Observable<unknown> {
    return next.handle().pipe(map((data: unknown) => ({ data })));
  }
}

const GUARDED = { guards: [PasswordGuard], imports: [PasswordModule] };
const apps: INestApplication[] = [];
const pictures = new SamplePictures();

/** An application with features that can break the page: a prefix, versions, Helmet, and wrapped answers. */
async function start(
  platform: 'Express' | 'Fastify',
  options: Parameters<typeof LockDashboardModule.forRoot>[0],
  fastify?: ConstructorParameters<typeof FastifyAdapter>[0],
): Promise<string> {
  const module = {
    module: class Application {},
    imports: [SampleModule.of(pictures), LockDashboardModule.forRoot({ path: 'admin/locks', ...options })],
  };
  const settings = { logger: false, abortOnError: false } as const;
  const app =
    platform === 'Express'
      ? await NestFactory.create(module, settings)
      : await NestFactory.create(module, new FastifyAdapter(fastify), settings);
  apps.push(app);
  app.use(helmet());
  app.setGlobalPrefix('api');
  app.enableVersioning({ type: VersioningType.URI, defaultVersion: '1' });
  app.useGlobalInterceptors(new Wrapping());
  await app.listen(0, '127.0.0.1');
  return `${await app.getUrl()}/api/admin/locks`;
}

afterEach(() => Promise.all(apps.splice(0).map((app) => app.close())));

describe.each(['Express', 'Fastify'] as const)('the dashboard on %s', (platform) => {
  let browser: Browser;

  beforeAll(async () => (browser = await startBrowser()));
  afterAll(() => browser.close());

  it("works under a global prefix, with Helmet's default policy", async () => {
    const url = await start(platform, { guards: 'none' });
    const page = await browser.newPage();
    const complaints: string[] = [];
    page.on('console', (message) => complaints.push(message.text()));
    page.on('pageerror', (error) => complaints.push(error.message));
    const policy = (await fetch(url)).headers.get('content-security-policy');
    expect(policy).toContain("script-src 'self';script-src-attr 'none'");
    for (const address of [`${url}/`, url]) {
      await page.goto(address);
      await page.getByText('northwind is stuck.').waitFor();
    }
    await page.getByRole('link', { name: 'import:northwind' }).click();
    await page.getByText('alive, renews its lease').waitFor();
    expect(complaints).toEqual([]);
  });

  it('shows nothing without the consent of the guards', async () => {
    const url = await start(platform, { ...GUARDED, release: true });
    const paths = ['', '/', '/page.js', '/page.css', '/overview', '/lock?key=a', '/release'];
    const answers = await Promise.all(
      paths.map((path) => fetch(`${url}${path}`, { method: path === '/release' ? 'POST' : 'GET' })),
    );
    expect(answers.map(({ status }) => status)).toEqual(paths.map(() => 401));
    const texts = await Promise.all(answers.map((answer) => answer.text()));
    expect(new Set(texts)).toEqual(new Set(['{"message":"Unauthorized","statusCode":401}']));
    const allowed = await fetch(url, { headers: { 'x-password': 'sesame' } });
    expect(await allowed.text()).toContain('<title>Locks</title>');
  });

  it.each([undefined, 'false'])(
    'has neither button nor route for a release with release: %p',
    async (release) => {
      const url = await start(platform, { guards: 'none', release });
      expect(await post(url, { 'sec-fetch-site': 'same-origin' })).toBe(404);
      const lock = (await (await fetch(`${url}/lock?key=import:northwind`)).json()) as {
        mayRelease: boolean;
      };
      expect(lock.mayRelease).toBe(false);
    },
  );

  it('releases a lock for its own page only', async () => {
    const url = await start(platform, { ...GUARDED, release: true });
    const { host, origin } = new URL(url);
    const asked = pictures.released.length;
    const refused: readonly Readonly<Record<string, string>>[] = [
      {},
      { 'sec-fetch-site': 'cross-site', origin },
      { 'sec-fetch-site': 'same-site' },
      { origin: 'http://elsewhere.example' },
      { origin: 'null' },
      { 'sec-fetch-site': 'same-origin', 'content-type': 'text/plain' },
    ];
    for (const headers of refused) expect(await post(url, headers)).toBeGreaterThanOrEqual(400);
    expect(await post(url, { 'sec-fetch-site': 'same-origin' }, { key: 'import:northwind' })).toBe(400);
    expect(pictures.released).toHaveLength(asked);
    expect(await post(url, { origin: `http://${host}` })).toBe(200);
    expect(await post(url, { 'sec-fetch-site': 'same-origin' })).toBe(200);
    expect(pictures.released).toHaveLength(asked + 2);
  });
});

it('is served with a slash by a Fastify that ignores trailing slashes', async () => {
  const url = await start('Fastify', { guards: 'none' }, { routerOptions: { ignoreTrailingSlash: true } });
  expect((await fetch(`${url}/`, { redirect: 'manual' })).status).toBe(200);
});

it('fails at the start without guards', () => {
  const without = {} as LockDashboardOptions;
  expect(() => LockDashboardModule.forRoot(without)).toThrow(LockConfigurationError);
  expect(() => LockDashboardModule.forRoot({ guards: [] })).toThrow(/guards are missing/);
  expect(() => LockDashboardModule.forRoot({ guards: 'none', path: 'a b' })).toThrow(/path must be/);
});

/** Uses Node's own client, because `fetch` can't send such headers. @returns the status */
function post(
  url: string,
  headers: Readonly<Record<string, string>>,
  body: object = { key: 'import:northwind', token: 7 },
): Promise<number | undefined> {
  return new Promise((resolve, reject) => {
    const all = { 'content-type': 'application/json', 'x-password': 'sesame', ...headers };
    httpRequest(`${url}/release`, { method: 'POST', headers: all }, (response) => {
      response.resume();
      resolve(response.statusCode);
    })
      .on('error', reject)
      .end(JSON.stringify(body));
  });
}
