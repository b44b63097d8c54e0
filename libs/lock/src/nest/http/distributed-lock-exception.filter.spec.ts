import type { IncomingMessage, ServerResponse } from 'node:http';
import { inspect } from 'node:util';
import {
  Catch,
  Controller,
  Get,
  HttpException,
  Injectable,
  Module,
  Param,
  Res,
  UseFilters,
  UseGuards,
  type ArgumentsHost,
  type CanActivate,
  type ExceptionFilter,
  type INestApplication,
  type LoggerService,
  type MiddlewareConsumer,
  type Provider,
  type Type,
} from '@nestjs/common';
import { APP_FILTER, BaseExceptionFilter, ExternalContextCreator, NestFactory } from '@nestjs/core';
import { ExpressAdapter } from '@nestjs/platform-express';
import { FastifyAdapter } from '@nestjs/platform-fastify';
import {
  DistributedLock,
  DistributedLockExceptionFilter,
  DistributedLockInterceptor,
  LockBusyError,
  LockConfigurationError,
  LockLostError,
  LockModule,
  LockService,
  LockShutdownError,
  LockTargetNotFoundError,
  LockUnavailableError,
  memoryLock,
  StaleLockError,
  toHttpException,
  type LockHttpOptions,
} from 'nestjs-distributed-lock';
import { nodeResponse, type HttpResponse } from './http-response-utils.js';

const SECRET = /stock|secret|server-7/;
const context = { key: 'stock:secret', cause: new Error('secret') };
const ERRORS: Record<string, () => Error> = {
  busy: () => new LockBusyError({ ...context, waited: 5, holder: 'server-7', queueLength: 3 }),
  lost: () => new LockLostError('server-7 has it', context),
  stale: () => new StaleLockError('server-7 wrote', context),
  missing: () => new LockTargetNotFoundError('no row of stock', context),
  unavailable: () => new LockUnavailableError('redis://secret:6379 is down', context),
  search: () => new LockUnavailableError('down', { key: 'search:50%sale', strategy: 'other' }),
  shutdown: () => new LockShutdownError('server-7 closes', context),
  program: () => new LockConfigurationError('wrong secret', context),
};

@Injectable()
class Fails implements CanActivate {
  canActivate(): never {
    throw ERRORS['busy']?.();
  }
}

@Controller()
class Stock {
  @Get('stock/:id')
  @DistributedLock('stock:<id>', { waitTime: 0 })
  async decrease(@Param('id') id: string): Promise<string> {
    return id;
  }

  @Get('fails/:kind')
  async fail(@Param('kind') kind: string): Promise<void> {
    throw ERRORS[kind]?.();
  }

  @Get('late')
  async begin(@Res() response: HttpResponse): Promise<void> {
    nodeResponse(response).write('half');
    await this.fail('busy');
  }

  @Get('guard')
  @UseGuards(Fails)
  guarded(): void {}

  @Get('middleware')
  behindMiddleware(): void {}
}

/** Keeps what the server logs. */
class Log implements LoggerService {
  readonly lines: string[] = [];
  log = (): void => undefined;
  /** What was logged as an error object, which has a stack. */
  readonly errors: string[] = [];
  warn = (message: unknown): void => this.note('warn', message);
  error = (message: unknown): void => this.note('error', message);

  private note(level: string, message: unknown): void {
    this.lines.push(`${level} ${String(message)}`);
    if (message instanceof Error) this.errors.push(message.name);
  }
}

const ADAPTERS = { Express: () => new ExpressAdapter(), Fastify: () => new FastifyAdapter() };

interface Setup {
  readonly platform?: keyof typeof ADAPTERS;
  readonly http?: LockHttpOptions;
  readonly controller?: Type;
  readonly providers?: readonly Provider[];
  readonly configure?: (app: INestApplication) => void;
}

const running: INestApplication[] = [];
let log: Log;

async function start(setup: Setup = {}): Promise<INestApplication> {
  const { platform = 'Express', http, controller = Stock, providers = [], configure } = setup;
  @Module({
    imports: [LockModule.forRoot({ strategy: memoryLock(), http })],
    controllers: [controller],
    providers: [...providers],
  })
  class App {
    configure(consumer: MiddlewareConsumer): void {
      const fail = (_request: IncomingMessage, _response: ServerResponse): never => {
        throw ERRORS['busy']?.();
      };
      consumer.apply(fail).forRoutes('middleware');
    }
  }
  log = new Log();
  const app = await NestFactory.create(App, ADAPTERS[platform](), { logger: log, abortOnError: false });
  running.push(app);
  configure?.(app);
  await app.listen(0, '127.0.0.1');
  return app;
}

async function get(app: INestApplication, path: string): Promise<object> {
  const response = await fetch(`${await app.getUrl()}${path}`);
  const retryAfter = response.headers.get('retry-after');
  return { status: response.status, retryAfter, body: await response.json() };
}

afterEach(async () => {
  for (const app of running.splice(0)) await app.close();
});

describe.each(['Express', 'Fastify'] as const)('LockModule alone on %s', (platform) => {
  it('answers a busy lock with 423, Retry-After and its code', async () => {
    const app = await start({ platform });
    const lease = await app.get(LockService).acquire('stock:1');
    const answer = await get(app, '/stock/1');
    await lease.release();
    expect(answer).toEqual({
      status: 423,
      retryAfter: '1',
      body: {
        statusCode: 423,
        code: 'LOCK_BUSY',
        message: 'Another request holds the lock. Try again later.',
      },
    });
  });

  it('answers every error without the insides of the server', async () => {
    const app = await start({ platform });
    const answers = await Promise.all(
      Object.keys(ERRORS).map(async (kind) => [kind, await get(app, `/fails/${kind}`)]),
    );
    expect(JSON.stringify(answers)).not.toMatch(SECRET);
    const body = (code: string): object => ({ code, message: expect.any(String) as string });
    expect(Object.fromEntries(answers)).toMatchObject({
      busy: { status: 423, retryAfter: '1', body: body('LOCK_BUSY') },
      lost: { status: 409, retryAfter: null, body: body('LOCK_LOST') },
      stale: { status: 409, retryAfter: null, body: body('LOCK_STALE') },
      missing: { status: 404, retryAfter: null, body: body('LOCK_TARGET_NOT_FOUND') },
      unavailable: { status: 503, retryAfter: '1', body: body('LOCK_UNAVAILABLE') },
      shutdown: { status: 503, retryAfter: '1', body: body('LOCK_SHUTDOWN') },
      program: { status: 500, retryAfter: null, body: body('LOCK_CONFIGURATION') },
    });
  });

  it.each(['/guard', '/middleware'])('answers an error of %s, too', async (path) => {
    const app = await start({ platform });
    expect(await get(app, path)).toMatchObject({ status: 423, retryAfter: '1', body: { code: 'LOCK_BUSY' } });
  });
});

it.each(['Express', 'Fastify'] as const)('cuts off an answer that had begun on %s', async (platform) => {
  const app = await start({ platform });
  const response = await fetch(`${await app.getUrl()}/late`);
  await expect(response.text()).rejects.toThrow();
  expect(log.lines).toEqual([expect.stringMatching(/^warn LockBusyError/)]);
});

describe('the log of the server', () => {
  it('has the details of what the client can not help', async () => {
    const app = await start();
    for (const kind of ['unavailable', 'program', 'lost', 'shutdown']) await get(app, `/fails/${kind}`);
    expect(log.lines).toEqual([
      expect.stringMatching(/^error LockUnavailableError: .*redis:\/\/secret:6379 is down/),
      expect.stringMatching(/^error LockConfigurationError: wrong secret/),
      expect.stringMatching(/^warn LockLostError: .*server-7 has it/),
      expect.stringMatching(/^warn LockShutdownError: server-7 closes/),
    ]);
  });

  it('has a line without a stack for each refusal by the shutdown', async () => {
    const app = await start();
    for (const kind of ['shutdown', 'shutdown']) await get(app, `/fails/${kind}`);
    expect(log).toMatchObject({
      lines: Array(2).fill('warn LockShutdownError: server-7 closes'),
      errors: [],
    });
  });

  it('has a line for each request of an outage, and one stack per minute', async () => {
    const app = await start();
    const now = jest.spyOn(performance, 'now');
    try {
      for (const [time, stacks] of [
        [0, 1],
        [1, 1],
        [59_000, 1],
        [61_000, 2],
        [62_000, 2],
      ] as const) {
        now.mockReturnValue(time);
        await get(app, '/fails/unavailable');
        expect(log.errors).toHaveLength(stacks);
      }
    } finally {
      now.mockRestore();
    }
    expect(log.lines).toEqual(Array(5).fill(`error ${String(ERRORS['unavailable']?.())}`));
  });

  it("has a stack per strategy, and no placeholder for pino in a key's line", async () => {
    const app = await start();
    for (const kind of ['unavailable', 'search', 'search']) await get(app, `/fails/${kind}`);
    expect([log.errors.length, log.lines.at(-1)]).toEqual([2, expect.stringContaining('search:50%%sale')]);
  });

  it('has the stack of each other failure', async () => {
    const app = await start();
    for (const kind of ['program', 'program', 'lost', 'lost']) await get(app, `/fails/${kind}`);
    expect(log.errors).toHaveLength(4);
  });

  it('stays silent about a busy lock', async () => {
    const app = await start();
    for (const kind of ['busy', 'stale', 'missing']) await get(app, `/fails/${kind}`);
    expect(log.lines).toEqual([]);
  });
});

describe('the options of forRoot({ http })', () => {
  it('apply with an interceptor of the application, too', async () => {
    const app = await start({
      http: { busy: 429, unavailable: 502, lost: 410, retryAfter: 7 },
      configure: (app) => app.useGlobalInterceptors(new DistributedLockInterceptor()),
    });
    expect(await get(app, '/fails/busy')).toMatchObject({ status: 429, retryAfter: '7' });
    expect(await get(app, '/fails/unavailable')).toMatchObject({ status: 502, retryAfter: '7' });
    expect(await get(app, '/fails/lost')).toMatchObject({ status: 410 });
  });

  it.each<[LockHttpOptions, string]>([
    [{ busy: 200 }, 'busy must be an HTTP status from 400 to 599, got 200'],
    [{ retryAfter: -1 }, 'retryAfter must be a whole number of seconds, got -1'],
    [{ bussy: 423 } as LockHttpOptions, 'there is no option "bussy"'],
  ])('can not be %j', async (http, message) => {
    await expect(start({ http })).rejects.toThrow(message);
  });
});

/** Answers with the class of what it got. */
class Answers implements ExceptionFilter {
  catch(error: unknown, host: ArgumentsHost): void {
    const name = (error as Error).constructor.name;
    host
      .switchToHttp()
      .getResponse<{ status(code: number): { json(body: object): void } }>()
      .status(418)
      .json({ name });
  }
}

@Catch()
class CatchAll extends Answers {}

@Catch(LockBusyError)
class CatchBusy extends Answers {}

@Controller()
@UseFilters(CatchAll)
class StockWithFilter extends Stock {}

describe('a filter of the application', () => {
  it.each<[string, Setup]>([
    ['a catch-all of useGlobalFilters', { configure: (app) => app.useGlobalFilters(new CatchAll()) }],
    ['a catch-all of APP_FILTER', { providers: [{ provide: APP_FILTER, useClass: CatchAll }] }],
    ['a catch-all of the controller', { controller: StockWithFilter }],
    ['a filter for busy locks', { providers: [{ provide: APP_FILTER, useClass: CatchBusy }] }],
  ])('wins, and gets the error itself: %s', async (_filter, setup) => {
    const app = await start(setup);
    expect(await get(app, '/fails/busy')).toMatchObject({ status: 418, body: { name: 'LockBusyError' } });
  });

  it.each<[string, Setup]>([
    [
      'APP_FILTER',
      {
        providers: [
          { provide: APP_FILTER, useClass: CatchAll },
          { provide: APP_FILTER, useClass: DistributedLockExceptionFilter },
        ],
      },
    ],
    [
      'useGlobalFilters',
      {
        configure: (app) => app.useGlobalFilters(new CatchAll(), app.get(DistributedLockExceptionFilter)),
      },
    ],
  ])('leaves locks to ours when %s has ours after it', async (_how, setup) => {
    const app = await start({ ...setup, http: { busy: 429 } });
    expect(await get(app, '/fails/busy')).toMatchObject({ status: 429, body: { code: 'LOCK_BUSY' } });
    expect(await get(app, '/unknown')).toMatchObject({ status: 418 });
  });
});

/** Gives every error the application's own format. */
@Catch()
class Envelope implements ExceptionFilter {
  catch(caught: unknown, host: ArgumentsHost): void {
    const error = toHttpException(caught, host);
    const code = error instanceof HttpException ? error.getStatus() : 500;
    const response = host.switchToHttp().getResponse<Required<HttpResponse>>();
    response.status(code).send({ code, isSame: error === caught, all: inspect(error, { showHidden: true }) });
  }
}

@Catch()
class LikeNest extends BaseExceptionFilter {
  override catch(error: unknown, host: ArgumentsHost): void {
    super.catch(toHttpException(error, host), host);
  }
}

describe.each(['Express', 'Fastify'] as const)('toHttpException in a catch-all filter on %s', (platform) => {
  const configure = (app: INestApplication): void => void app.useGlobalFilters(new Envelope());

  it("gives the answers and the log of the library's filter", async () => {
    const paths = [...Object.keys(ERRORS).map((kind) => `/fails/${kind}`), '/guard', '/middleware'];
    const seen: object[] = [];
    for (const providers of [[], [{ provide: APP_FILTER, useClass: LikeNest }]]) {
      const app = await start({ platform, providers, http: { busy: 429, retryAfter: 7 } });
      const answers: object[] = [];
      for (const path of paths) answers.push(await get(app, path));
      seen.push({ answers, lines: log.lines, errors: log.errors });
    }
    expect(seen[1]).toEqual(seen[0]);
  });

  it("keeps the filter's format, and shows it no key", async () => {
    const app = await start({ platform, configure });
    const answers = await Promise.all(Object.keys(ERRORS).map((kind) => get(app, `/fails/${kind}`)));
    expect(answers[0]).toMatchObject({ status: 423, retryAfter: '1', body: { code: 423 } });
    expect(JSON.stringify(answers)).not.toMatch(SECRET);
  });

  it('returns other errors as they are', async () => {
    const app = await start({ platform, configure });
    expect(await get(app, '/unknown')).toMatchObject({
      status: 404,
      retryAfter: null,
      body: { isSame: true },
    });
  });

  it('follows the options of the application that has the request', async () => {
    const apps = [
      await start({ platform, configure, http: { busy: 409 } }),
      await start({ platform, configure }),
    ];
    const answers = await Promise.all(apps.map((app) => get(app, '/fails/busy')));
    expect(answers).toMatchObject([{ status: 409 }, { status: 423 }]);
  });

  it('sets no header on an answer that had begun', async () => {
    const app = await start({ platform, providers: [{ provide: APP_FILTER, useClass: LikeNest }] });
    await (await fetch(`${await app.getUrl()}/late`)).body?.cancel();
    expect(log.lines[0]).toMatch(/^warn LockBusyError/);
    expect(log.lines.join()).not.toContain('Cannot set headers');
  });
});

it('lets the handlers of other libraries fail as they would without it', async () => {
  const app = await start();
  const fail = (): Promise<void> => app.get(Stock).fail('busy');
  const handler = app
    .get(ExternalContextCreator)
    .create(app.get(Stock), fail, 'fail', undefined, undefined, undefined, undefined, undefined, 'queue');
  await expect(handler()).rejects.toThrow(LockBusyError);
});
