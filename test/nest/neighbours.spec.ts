/** Packages that change what a route's method, its request or the log is. */
import {
  Controller,
  Get,
  Module,
  UseGuards,
  UseInterceptors,
  type ExecutionContext,
  type INestApplication,
  type LoggerService,
  type ModuleMetadata,
  type Type,
} from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { ExpressAdapter } from '@nestjs/platform-express';
import { FastifyAdapter } from '@nestjs/platform-fastify';
import { AopModule, Aspect, createDecorator } from '@toss/nestjs-aop';
import { initContract } from '@ts-rest/core';
import { TsRest, TsRestHandler, tsRestHandler } from '@ts-rest/nest';
import {
  afterCommit,
  currentLease,
  DistributedLock,
  DistributedLockInterceptor,
  ExclusiveJob,
  Leader,
  LockEvents,
  LockModule,
  memoryLock,
  LockService,
} from 'nestjs-distributed-lock';
import { Logger as PinoNestLogger, PinoLogger, type Params } from 'nestjs-pino';
import { eventually } from '../support/eventually';

let app: INestApplication;
let lines: string[];

beforeEach(() => (lines = []));
// After a failed start, Nest's `close()` throws that error again.
afterEach(() => app.close().catch(() => undefined));

const note = (line: unknown) => void lines.push(String(line));

async function start(
  metadata: ModuleMetadata,
  Adapter: Type<ExpressAdapter | FastifyAdapter> = ExpressAdapter,
  logger: LoggerService = { log() {}, warn: note, error: note },
) {
  @Module({
    ...metadata,
    imports: [LockModule.forRoot({ strategy: memoryLock() }), ...(metadata.imports ?? [])],
  })
  class Root {}
  app = await NestFactory.create(Root, new Adapter(), { logger, abortOnError: false });
  await app.listen(0, '127.0.0.1');
  const url = await app.getUrl();
  return (path: string) => fetch(`${url}/${path}`);
}

const requestOf = (context: ExecutionContext) => context.switchToHttp().getRequest<{ query: object }>();

describe('a lock above a decorator of @toss/nestjs-aop', () => {
  it('keeps the guards below, and the aspect', async () => {
    class Audit {
      wrap({ method }: { method: () => Promise<string> }) {
        return async () => `audited ${await method()}`;
      }
    }
    // As a decorator, it would replace the class: Nest 12.9 passes on what its uncalled `Injectable` returns.
    Aspect('audit')(Audit);
    @Controller()
    class Refunds {
      @Get()
      @DistributedLock('refunds')
      @createDecorator('audit')
      @UseGuards({ canActivate: (context) => 'member' in requestOf(context).query })
      refund() {
        return Promise.resolve(currentLease()?.key);
      }
    }
    const get = await start({ imports: [AopModule], providers: [Audit], controllers: [Refunds] });
    expect([(await get('')).status, await (await get('?member')).text()]).toEqual([403, 'audited refunds']);
  });
});

describe('a decorator that reads target[key]', () => {
  const methodOf = (target: object, key: string | symbol) => Reflect.get(target, key) as () => unknown;
  const Admins: MethodDecorator = (target, key) =>
    Reflect.defineMetadata('roles', ['admin'], methodOf(target, key));
  const roles = {
    canActivate: (context: ExecutionContext) => !Reflect.hasMetadata('roles', context.getHandler()),
  };

  it('keeps its roles above, between and below locks', async () => {
    @Controller()
    @UseGuards(roles)
    class Refunds {
      @Get('above')
      @Admins
      @DistributedLock('refunds')
      async above() {}

      @Get('between')
      @DistributedLock('refunds')
      @Admins
      @ExclusiveJob('payout')
      async between() {}

      @Get('below')
      @DistributedLock('refunds')
      @Admins
      async below() {}

      @Admins
      @Leader('feed')
      lead() {}
    }
    const get = await start({ controllers: [Refunds] });
    for (const path of ['above', 'between', 'below']) expect((await get(path)).status).toBe(403);
    expect(Reflect.getMetadata('roles', methodOf(Refunds.prototype, 'lead'))).toEqual(['admin']);
  });

  it('subscribes the locked method from above the lock', async () => {
    let subscriber!: () => unknown;
    const Subscribe: MethodDecorator = (target, key) => void (subscriber = methodOf(target, key));
    class Sales {
      @Subscribe
      @DistributedLock('stock')
      sell() {
        return Promise.resolve(currentLease()?.key);
      }
    }
    await start({ providers: [Sales] });
    expect(await subscriber.call(app.get(Sales))).toBe('stock');
  });
});

describe('<id> in the key of of()', () => {
  function routeOf(key: string, path = ':id'): ModuleMetadata {
    @Controller()
    class Shop {
      @Get(path)
      @UseInterceptors(DistributedLockInterceptor.of(key))
      buy() {}
    }
    return { controllers: [Shop] };
  }

  it.each(['stock:<id>', 'stock:<params.id>:<id>'])('is refused when the class is defined: %s', (key) => {
    expect(() => routeOf(key)).toThrow('write <params.id>');
  });

  it('works as <params.id> on Fastify', async () => {
    const get = await start(routeOf('stock:<params.id>'), FastifyAdapter);
    expect([(await get('7')).status, lines]).toEqual([200, []]);
  });

  it('suggests <params.sku> if the request lacks <sku>', async () => {
    const get = await start(routeOf('stock:<sku>', ':sku'));
    expect((await get('7')).status).toBe(500);
    expect(lines.join()).toContain('write <params.sku>');
  });
});

describe('ts-rest', () => {
  const contract = initContract();
  const api = contract.router({
    buy: { method: 'GET', path: '/buy', responses: { 200: contract.type<string>() } },
  });
  const answer = () => Promise.resolve({ status: 200 as const, body: currentLease()?.key ?? 'unlocked' });

  /** The decorators are listed from top to bottom. */
  function shopOf(result: () => unknown, ...decorators: unknown[]): ModuleMetadata {
    @Controller()
    class Shop {
      buy() {
        return Promise.resolve(result());
      }

      @DistributedLock('other')
      async other() {}
    }
    const descriptor = Object.getOwnPropertyDescriptor(Shop.prototype, 'buy');
    Object.defineProperty(
      Shop.prototype,
      'buy',
      Reflect.decorate(decorators as MethodDecorator[], Shop.prototype, 'buy', descriptor),
    );
    return { controllers: [Shop] };
  }
  const [one, all] = [() => tsRestHandler(api.buy, answer), () => tsRestHandler(api, { buy: answer })];

  it.each([
    ['above a route', shopOf(one, DistributedLock('stock'), TsRestHandler(api.buy))],
    ['below a route', shopOf(one, TsRestHandler(api.buy), DistributedLock('stock'))],
    ['above a router', shopOf(all, DistributedLock('stock'), TsRestHandler(api))],
    ['below a router', shopOf(all, TsRestHandler(api), DistributedLock('stock'))],
  ])('refuses at the start a lock %s', async (_title, shop) => {
    await expect(start(shop)).rejects.toThrow('Shop.buy has @TsRestHandler');
  });

  it('locks a method that the handler calls', async () => {
    class Sales {
      @DistributedLock('stock')
      sell() {
        return answer();
      }
    }
    const shop = shopOf(() => tsRestHandler(api.buy, () => app.get(Sales).sell()), TsRestHandler(api.buy));
    const get = await start({ ...shop, providers: [Sales] });
    expect(await (await get('buy')).text()).toBe('stock');
  });

  it.each([
    ['the older @TsRest', shopOf(answer, TsRest(api.buy), DistributedLock('stock'))],
    [
      'of() below the decorator',
      shopOf(one, TsRestHandler(api.buy), UseInterceptors(DistributedLockInterceptor.of('stock'))),
    ],
  ])('locks without a warning with %s', async (_title, shop) => {
    const get = await start(shop);
    expect([await (await get('buy')).text(), lines]).toEqual(['stock', []]);
  });
});

describe('a failure that only nestjs-pino gets', () => {
  const params: Params = { pinoHttp: [{ level: 'error', redact: ['err.apiKey'] }, { write: note }] };
  type Place = (fail: () => unknown) => unknown;
  const PLACES: Record<string, Place> = {
    'The work of afterCommit() failed.': (fail) => app.get(LockService).run('a', () => afterCommit(fail)),
    'A listener of the lock event': (fail) => {
      app.get(LockEvents).on('acquired', fail);
      return app.get(LockService).run('a', () => undefined);
    },
    'Leading "%job" failed': (fail) => void app.get(LockService).lead('%job', fail, { retryDelay: '1h' }),
  };

  async function lineOf(place: Place, error: unknown): Promise<string> {
    await start({}, ExpressAdapter, new PinoNestLogger(new PinoLogger(params), params));
    await place(() => Promise.reject(error));
    await eventually('it is logged', () => lines.length > 0);
    expect(lines.join()).not.toContain('made-up-key');
    return (JSON.parse(lines[0]) as { msg: string }).msg;
  }

  it.each(Object.entries(PLACES))('has its stack and cause, but no property: %s', async (text, place) => {
    const cause = new Error('disk quota', { cause: { apiKey: 'made-up-key' } });
    const error = Object.assign(new Error("LIKE '%john%'", { cause }), { apiKey: 'made-up-key' });
    const line = await lineOf(place, error);
    expect(line.slice(0, text.length)).toBe(text);
    expect(line).toContain(`${error.stack}\nCaused by: ${cause.stack}`);
  });

  const circle = new Error('circle');
  circle.cause = circle;

  it.each<[string, unknown]>([
    ['a text', 'a text'],
    ['circle', circle],
    ['no such column', Object.assign(new Error('no such column'), { stack: 'Error\n    at query' })],
    ['without a message', Object.create(null)],
    ['without a message', Object.defineProperty({}, 'cause', { get: (): unknown => JSON.parse('') })],
  ])('is logged whatever was thrown: %s', async (words, error) => {
    expect(await lineOf(Object.values(PLACES)[0], error)).toContain(words);
  });
});
