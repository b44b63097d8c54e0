import {
  applyDecorators,
  Controller,
  HttpCode,
  SetMetadata,
  UseGuards,
  UseInterceptors,
  UsePipes,
  type CanActivate,
  type ExecutionContext,
  type INestApplication,
} from '@nestjs/common';
import { NestFactory, Reflector } from '@nestjs/core';
import { ExpressAdapter } from '@nestjs/platform-express';
import { FastifyAdapter } from '@nestjs/platform-fastify';
import { LockConfigurationError, LockModule, LockService, memoryLock } from 'nestjs-distributed-lock';
import { LockDashboardModule, type LockDashboardOptions } from 'nestjs-distributed-lock/dashboard';

const Roles = (...roles: string[]) => SetMetadata('roles', roles);

/** As in Nest's manual, it allows a route without roles. */
function rolesGuard(source: 'getClass' | 'getHandler'): CanActivate {
  return {
    canActivate(context: ExecutionContext): boolean {
      const { headers } = context.switchToHttp().getRequest<{ headers: { role: string } }>();
      return (
        new Reflector().get<string[] | undefined>('roles', context[source]())?.includes(headers.role) ?? true
      );
    },
  };
}

describe.each([ExpressAdapter, FastifyAdapter])('the dashboard with %p', (Adapter) => {
  let app: INestApplication;

  afterEach(() => app.close());

  async function start(...pages: LockDashboardOptions[]): Promise<void> {
    const imports = [
      LockModule.forRoot({ strategy: memoryLock() }),
      ...pages.map((page) => LockDashboardModule.forRoot({ release: true, ...page })),
    ];
    app = await NestFactory.create({ module: class {}, imports }, new Adapter(), {
      logger: false,
      abortOnError: false,
    });
    await app.listen(0, '127.0.0.1');
  }

  async function statusOf(path: string, role = 'admin', body?: unknown): Promise<number> {
    const origin = await app.getUrl();
    const headers = { role, origin, 'content-type': 'application/json' };
    const answer = await fetch(`${origin}/${path}`, {
      headers,
      method: body === undefined ? 'GET' : 'POST',
      body: JSON.stringify(body),
    });
    await answer.text();
    return answer.status;
  }

  it.each(['getClass', 'getHandler'] as const)(
    'is for admins only, if the guard reads %s()',
    async (source) => {
      await start({ guards: [rolesGuard(source)], decorators: [Roles('admin')] });
      const lease = await app.get(LockService).acquire('stock');
      for (const [role, status] of Object.entries({ customer: 403, admin: 200 })) {
        for (const path of ['', '/page.js', '/page.css', '/overview', '/lock?key=stock'])
          expect(await statusOf(`locks${path}`, role)).toBe(status);
        expect(await statusOf('locks/release', role, { key: 'stock', token: lease.token })).toBe(status);
        expect(lease.isLost).toBe(role === 'admin');
      }
    },
  );

  it('runs the guards, interceptors and pipes of decorators once, after its guards', async () => {
    const runs: string[] = [];
    const guard = (name: string): CanActivate => ({ canActivate: () => runs.push(name) > 0 });
    const composed = applyDecorators(
      UseGuards(guard('composed')),
      UseInterceptors({ intercept: (_context, next) => (runs.push('interceptor'), next.handle()) }),
      UsePipes({ transform: () => void runs.push('pipe') }),
    );
    const newEachTime: MethodDecorator = (...target) => UseGuards(guard('new'))(...target);
    const onHandlers: MethodDecorator = (...target) =>
      target.length > 1 ? UseGuards(guard('handler'))(...target) : undefined;
    await start({ guards: [guard('login')], decorators: [onHandlers, composed, newEachTime] });
    expect(await statusOf('locks/overview')).toBe(200);
    expect(runs).toEqual(['login', 'composed', 'new', 'handler', 'interceptor', 'pipe']);
  });

  it('shares no decorator with another page', async () => {
    const guards = [rolesGuard('getClass'), rolesGuard('getHandler')];
    await start(
      { path: 'a', guards, decorators: [Roles('admin')] },
      { path: 'b', guards, decorators: [Roles('support')] },
      { path: 'c', guards },
    );
    expect(await Promise.all(['a', 'b', 'c'].map((path) => statusOf(path)))).toEqual([200, 403, 200]);
  });

  it('looks for a job whose keys together are longer than a key may be', async () => {
    await start({ guards: 'none' });
    expect(await statusOf(`locks/lock?key=${'a'.repeat(600)}+${'b'.repeat(600)}`)).toBe(200);
  });

  it('answers bad input with 400, and releases nothing', async () => {
    await start({ guards: 'none' });
    const lease = await app.get(LockService).acquire('a');
    const queries = [
      'key=a&strategy=nope',
      'key=a&strategy=constructor',
      'key=a&strategy=default&strategy=b',
      '',
      'key=a&key=b',
      'key=%00',
      `key=${'a'.repeat(2_000)}`,
    ];
    for (const path of [...queries.map((query) => `lock?${query}`), 'overview?search=a&search=b'])
      expect([path, await statusOf(`locks/${path}`)]).toEqual([path, 400]);
    const bad = {
      key: ['', '\ud800', 1, null, ['a']],
      strategy: ['nope', 1, {}],
      token: [-1, 1.5, '1', null],
    };
    for (const [name, values] of Object.entries(bad)) {
      for (const value of values) {
        const body = { key: 'a', token: lease.token, [name]: value };
        expect([body, await statusOf('locks/release', 'admin', body)]).toEqual([body, 400]);
      }
    }
    expect([lease.isLost, await statusOf('locks/lock?key=a&strategy=default')]).toEqual([false, 200]);
    await lease.release();
  });
});

it.each<[string, unknown]>([
  ['needs a method', HttpCode(200)],
  ['needs a class', (target: { prototype: object }) => void Object.keys(target.prototype)],
  ['was not called', Roles],
  ['is a guard', class Guard {}],
  ['changes the path', Controller('other')],
  ['replaces the class', () => class Other {}],
  [
    'wraps a handler',
    (_: object, _name: string, descriptor = {}) => void Object.assign(descriptor, { value: () => 1 }),
  ],
  ['returns another handler', (_: object, name?: string) => name && { value: () => 1 }],
])('the dashboard refuses a decorator that %s', (_, decorator) => {
  const start = () =>
    LockDashboardModule.forRoot({
      guards: 'none',
      decorators: [Roles('admin'), decorator as ClassDecorator],
    });
  expect(start).toThrow(LockConfigurationError);
  expect(start).toThrow("decorators[1] can't be put on the page");
});

it.each([[Roles('admin')], [['admin']], [[undefined]]])(
  'the dashboard refuses decorators: %p',
  (decorators) => {
    expect(() => LockDashboardModule.forRoot({ guards: 'none', decorators: decorators as never })).toThrow(
      'decorators must be an array',
    );
  },
);

it('gives handlers the metadata that Swagger 7 needs, without the compiler', () => {
  const [page, release] = LockDashboardModule.forRoot({ guards: 'none', release: true }).controllers ?? [];
  expect(Reflect.getMetadata('design:paramtypes', page.prototype as object, 'lock')).toEqual([]);
  expect(Reflect.getMetadata('design:paramtypes', release.prototype as object, 'release')).toEqual([]);
});
