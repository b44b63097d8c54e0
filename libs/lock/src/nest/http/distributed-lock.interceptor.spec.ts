import { request as httpRequest, type IncomingMessage, type Server } from 'node:http';
import { connect, type AddressInfo } from 'node:net';
import { Readable } from 'node:stream';
import {
  Controller,
  Get,
  Injectable,
  Module,
  Param,
  ParseIntPipe,
  Post,
  Res,
  Sse,
  StreamableFile,
  UseInterceptors,
  type CanActivate,
  type ExecutionContext,
  type INestApplication,
} from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { ExpressAdapter } from '@nestjs/platform-express';
import { FastifyAdapter } from '@nestjs/platform-fastify';
import {
  DistributedLock,
  DistributedLockInterceptor,
  LockConfigurationError,
  LockModule,
  LockService,
  memoryLock,
  type LockTransactions,
  currentLease,
} from 'nestjs-distributed-lock';
import {
  concatWith,
  defaultIfEmpty,
  filter,
  finalize,
  firstValueFrom,
  map,
  NEVER,
  of,
  Subject,
  takeUntil,
  tap,
  timeout,
} from 'rxjs';
import { nodeResponse, type HttpResponse } from './http-response-utils.js';
import { eventually } from 'test/support/eventually';

@Injectable()
class Stock {
  ran = 0;
  readonly steps = new Subject<string>();

  @DistributedLock('stock:<id>', { waitTime: 20_000 })
  async decrease(id: number): Promise<number> {
    this.ran++;
    await Promise.resolve();
    return id;
  }
}

@Controller('stock')
@UseInterceptors(DistributedLockInterceptor)
class StockController {
  constructor(private readonly stock: Stock) {}

  @Post(':id')
  order(@Param('id', ParseIntPipe) id: number): Promise<number> {
    return this.stock.decrease(id);
  }

  /** Starts a timer that needs a lock when the client has gone. */
  @Sse('prices')
  prices() {
    let hasGone = false;
    const timer = setInterval(() => {
      if (!hasGone) return;
      clearInterval(timer);
      void this.stock.decrease(6).catch(() => undefined);
    }, 10);
    return of({ data: 'price' }).pipe(
      concatWith(NEVER),
      finalize(() => (hasGone = true)),
    );
  }

  /** Answers first, and goes on afterwards. */
  @Post('later/:id')
  async orderLater(
    @Param('id', ParseIntPipe) id: number,
    @Res() response: HttpResponse & { status(code: number): { send(body: string): void } },
  ): Promise<void> {
    const decreased = this.stock.decrease(id);
    nodeResponse(response).once('close', () => gates.entered.next('answered'));
    response.status(202).send('later');
    await decreased;
  }
}

@Injectable()
class SetsUser implements CanActivate {
  canActivate(context: ExecutionContext): boolean {
    const request = context.switchToHttp().getRequest<{ user?: unknown; headers: Record<string, string> }>();
    request.user = { id: request.headers['x-user'] };
    return true;
  }
}

const gates = { entered: new Subject<string>(), leave: new Subject<string>() };

@Controller('cart')
@UseInterceptors(
  DistributedLockInterceptor.of((request) => `cart:${request.user['id']}`, { waitTime: 20_000 }),
)
class CartController {
  constructor(private readonly locks: LockService) {}

  @Get('key')
  key(): { key: string | undefined } {
    return { key: currentLease()?.key };
  }

  @Get('both')
  @DistributedLock('cart:<0>')
  async both(@Param('none', { transform: () => '7' }) _user: string): Promise<unknown> {
    return { keys: currentLease()?.keys, waiters: (await this.locks.inspect('cart:7')).waiters.length };
  }

  @Sse('events')
  events() {
    gates.entered.next('events');
    return gates.leave.pipe(map((data) => ({ data })));
  }

  @Get('file')
  file(): StreamableFile {
    const stream = new Readable({ read: () => undefined });
    stream.push('first');
    gates.leave.subscribe({
      complete: () => undefined,
      next: (rest) => (stream.push(rest), stream.push(null)),
    });
    return new StreamableFile(stream);
  }

  @Get('rows')
  async *rows(): AsyncGenerator<unknown> {
    const rest = firstValueFrom(gates.leave);
    yield currentLease() ? 'first' : 'without a lock';
    yield await rest;
  }

  @Get('web')
  web(): Response {
    return new Response(Readable.toWeb(this.file().getStream()));
  }

  @Get('slow')
  async slow(): Promise<string> {
    gates.entered.next('slow');
    await new Promise<void>((resolve) => gates.leave.subscribe(() => resolve()));
    return 'done';
  }
}

@Controller('templates')
class TemplatesController {
  @Get('one/:id')
  @UseInterceptors(DistributedLockInterceptor.of('cart:<user.id>:<params.id>'))
  one(): { keys: unknown } {
    return { keys: currentLease()?.keys };
  }

  @Get('several')
  @UseInterceptors(DistributedLockInterceptor.of(['tenant:<headers.x-tenant>', 'cart:<user.id>']))
  several(): { keys: unknown } {
    return { keys: currentLease()?.keys };
  }
}

@Controller('prices')
@UseInterceptors(DistributedLockInterceptor.of('prices', { waitTime: 100 }))
class PricesController {
  @Sse()
  prices() {
    return of({ data: 'price' });
  }
}

/** Gives its handler up before the lock is free. */
@Controller('gives-up')
@UseInterceptors(
  { intercept: (_context, next) => next.handle().pipe(timeout(50)) },
  DistributedLockInterceptor,
)
class GivingUpController {
  constructor(private readonly stock: Stock) {}

  @Get()
  order(): Promise<number> {
    return this.stock.decrease(4);
  }
}

@Controller('impatient')
@UseInterceptors(
  { intercept: (_context, next) => next.handle().pipe(timeout(50)) },
  DistributedLockInterceptor.of(() => 'impatient'),
)
class ImpatientController {
  @Get()
  async slow(): Promise<string> {
    await new Promise<void>((resolve) => gates.leave.subscribe(() => resolve()));
    return 'done';
  }
}

/** Begins each transaction when the test says so. */
class GatedTransactions implements LockTransactions {
  async run<T>(_request: unknown, work: () => Promise<T>): Promise<T> {
    const begun = firstValueFrom(gates.leave);
    gates.entered.next('begin');
    await begun;
    return work();
  }

  isActive(): boolean {
    return false;
  }
}

@Controller('feed')
@UseInterceptors(
  {
    intercept: (_context, next) =>
      next
        .handle()
        .pipe(
          takeUntil(gates.entered.pipe(filter((each) => each === 'time is up'))),
          defaultIfEmpty('too late'),
        ),
  },
  DistributedLockInterceptor.of('feed', { transaction: true }),
)
class FeedController {
  @Get()
  events() {
    return NEVER;
  }
}

const cached: unknown[] = [];

@Controller('cached')
@UseInterceptors(
  { intercept: (_context, next) => next.handle().pipe(tap((result) => cached.push(result))) },
  DistributedLockInterceptor.of('cached'),
)
class CachedController {
  constructor(private readonly locks: LockService) {}

  @Get('lost')
  async lost(): Promise<string> {
    await this.locks.forceRelease('cached');
    return 'lost';
  }

  @Get('kept')
  kept(): string {
    return 'kept';
  }
}

interface Answer {
  readonly status: number;
  readonly headers: IncomingMessage['headers'];
  readonly body: Record<string, unknown>;
}

/** A client with a connection of its own, which it can cut. */
function client(app: INestApplication, method: string, path: string, headers: Record<string, string> = {}) {
  const { port } = (app.getHttpServer() as Server).address() as AddressInfo;
  const outgoing = httpRequest({ host: '127.0.0.1', port, method, path, headers, agent: false });
  const chunks: string[] = [];
  const answer = new Promise<Answer>((resolve, reject) => {
    outgoing.on('error', reject).on('response', (incoming) => {
      incoming.setEncoding('utf8');
      incoming.on('data', (chunk: string) => chunks.push(chunk));
      incoming.on('error', reject);
      incoming.on('end', () => {
        const text = chunks.join('');
        const body = (/^[{[]/.test(text) ? JSON.parse(text) : { text }) as Record<string, unknown>;
        resolve({ status: incoming.statusCode ?? 0, headers: incoming.headers, body });
      });
    });
  });
  answer.catch(() => undefined);
  outgoing.end();
  return { answer, received: () => chunks.join(''), hangUp: () => outgoing.destroy() };
}

function until(state: () => boolean | Promise<boolean>, what: string): Promise<void> {
  return eventually(what, state);
}

const ADAPTERS = { Express: () => new ExpressAdapter(), Fastify: () => new FastifyAdapter() };

async function start(platform: keyof typeof ADAPTERS): Promise<INestApplication> {
  @Module({
    imports: [
      LockModule.forRoot({
        strategy: memoryLock(),
        transactions: () => new GatedTransactions(),
        defaults: { transaction: false },
      }),
    ],
    controllers: [
      StockController,
      CartController,
      ImpatientController,
      GivingUpController,
      TemplatesController,
      CachedController,
      PricesController,
      FeedController,
    ],
    providers: [Stock],
  })
  class App {}
  const app = await NestFactory.create(App, ADAPTERS[platform](), { logger: false, abortOnError: false });
  app.useGlobalGuards(new SetsUser());
  await app.listen(0, '127.0.0.1');
  return app;
}

describe.each(['Express', 'Fastify'] as const)('DistributedLockInterceptor on %s', (platform) => {
  let app: INestApplication;
  let locks: LockService;
  const get = (path: string, headers?: Record<string, string>) => client(app, 'GET', path, headers);
  const waiters = async (key: string): Promise<number> => (await locks.inspect(key)).waiters.length;

  beforeAll(async () => {
    app = await start(platform);
    locks = app.get(LockService);
  });
  afterAll(() => app.close());

  it('takes a client that hangs up out of the queue, and its method never runs', async () => {
    const lease = await locks.acquire('stock:1');
    const stock = app.get(Stock);
    const before = stock.ran;
    const clients = Array.from({ length: 20 }, () => client(app, 'POST', '/stock/1'));
    await until(async () => (await waiters('stock:1')) === 20, '20 waiters');
    for (const { hangUp } of clients.slice(0, 19)) hangUp();
    await until(async () => (await waiters('stock:1')) === 1, 'one waiter');
    expect(stock.ran).toBe(before);
    await lease.release();
    expect((await clients[19]?.answer)?.status).toBe(201);
    expect(stock.ran).toBe(before + 1);
  });

  it('lets a method finish whose client hangs up while it runs', async () => {
    const entered = new Promise<void>((resolve) => gates.entered.subscribe(() => resolve()));
    const { hangUp } = get('/cart/slow', { 'x-user': 'runs' });
    await entered;
    hangUp();
    const next = locks.acquire('cart:runs');
    await until(async () => (await waiters('cart:runs')) === 1, 'the next one waits');
    // The connection is gone for the server as well once it answers others after the hang-up.
    await get('/cart/key', { 'x-user': 'other' }).answer;
    expect((await locks.inspect('cart:runs')).held).toBe(true);
    expect(await waiters('cart:runs')).toBe(1);
    gates.leave.next('go');
    await (await next).release();
  });

  it('lets a timer lock that outlives the request in which it was started', async () => {
    const { received, hangUp } = get('/stock/prices');
    await until(() => received().includes('price'), 'the first price');
    const { ran } = app.get(Stock);
    hangUp();
    await until(() => app.get(Stock).ran > ran, 'the timer gets its lock');
  });

  it('takes an answer that was sent for no hang-up', async () => {
    const lease = await locks.acquire('stock:3');
    const ran = app.get(Stock).ran;
    const answered = new Promise<void>((resolve) => gates.entered.subscribe(() => resolve()));
    expect((await client(app, 'POST', '/stock/later/3').answer).status).toBe(202);
    await answered;
    await new Promise(setImmediate);
    expect(await waiters('stock:3')).toBe(1);
    await lease.release();
    await until(() => app.get(Stock).ran === ran + 1, 'the rest of the work');
  });

  it('locks every handler of a controller by what the request says', async () => {
    expect((await get('/cart/key', { 'x-user': '7' }).answer).body).toEqual({ key: 'cart:7' });
    const lease = await locks.acquire('cart:7');
    const waiting = get('/cart/key', { 'x-user': '7' });
    await until(async () => (await waiters('cart:7')) === 1, 'a waiter');
    expect((await get('/cart/key', { 'x-user': '8' }).answer).status).toBe(200);
    const leaving = get('/cart/key', { 'x-user': '7' });
    await until(async () => (await waiters('cart:7')) === 2, 'two waiters');
    leaving.hangUp();
    await until(async () => (await waiters('cart:7')) === 1, 'one waiter');
    await lease.release();
    expect((await waiting.answer).body).toEqual({ key: 'cart:7' });
  });

  it('refuses a request that makes no key', async () => {
    expect((await get('/cart/key').answer).status).toBe(500);
    expect((await get('/templates/one/5').answer).status).toBe(500);
    expect((await get('/templates/several', { 'x-user': '7' }).answer).status).toBe(500);
  });

  it('fills templates from the request, and lets no value reach beyond its segment', async () => {
    expect((await get('/templates/one/5', { 'x-user': '7:5' }).answer).body).toEqual({
      keys: ['cart:7%3A5:5'],
    });
    const headers = { 'x-user': '7', 'x-tenant': 'acme' };
    expect((await get('/templates/several', headers).answer).body).toEqual({
      keys: ['cart:7', 'tenant:acme'],
    });
  });

  it('locks once where interceptor and decorator lock the same', async () => {
    expect((await get('/cart/both', { 'x-user': '7' }).answer).body).toEqual({
      keys: ['cart:7'],
      waiters: 0,
    });
    expect((await locks.inspect('cart:7')).held).toBe(false);
  });

  it('holds a stream of events until its client goes away', async () => {
    const entered = new Promise<void>((resolve) => gates.entered.subscribe(() => resolve()));
    const events = get('/cart/events', { 'x-user': 'sse' });
    await entered;
    await until(() => (gates.leave.next('one'), events.received().includes('data: one')), 'the first event');
    expect((await locks.inspect('cart:sse')).held).toBe(true);
    events.hangUp();
    await until(async () => !(await locks.inspect('cart:sse')).held, 'the lock is free');
  });

  it('frees an endless Observable whose subscriber leaves while its transaction begins', async () => {
    const begins = firstValueFrom(gates.entered.pipe(filter((each) => each === 'begin')));
    const { answer } = get('/feed');
    await begins;
    gates.entered.next('time is up');
    await answer;
    gates.leave.next('begun');
    await until(async () => !(await locks.inspect('feed')).held, 'the lock is free');
  });

  it('sends the safe answer as an event when the lock of an event stream is busy', async () => {
    const lease = await locks.acquire('prices');
    const { status, body } = await get('/prices').answer;
    expect(status).toBe(200);
    expect(body['text']).toMatch(
      /event: error\n(id: 1\n)?data: Another request holds the lock\. Try again later\.\n/,
    );
    await lease.release();
  });

  it.each(['file', 'rows', 'web'])('holds a streamed body until it is sent: %s', async (path) => {
    const body = get(`/cart/${path}`, { 'x-user': path });
    await until(() => body.received() === 'first', 'the first part');
    expect((await locks.inspect(`cart:${path}`)).held).toBe(true);
    gates.leave.next(' second');
    expect((await body.answer).body).toEqual({ text: 'first second' });
    await until(async () => !(await locks.inspect(`cart:${path}`)).held, 'the lock is free');
  });

  it('frees a file whose client leaves before an earlier answer on the same connection', async () => {
    const { port } = (app.getHttpServer() as Server).address() as AddressInfo;
    const socket = connect(port, '127.0.0.1');
    const requests = ['slow', 'file'].map(
      (path) => `GET /cart/${path} HTTP/1.1\r\nHost: test\r\nX-User: pipelined-${path}\r\n\r\n`,
    );
    socket.write(requests.join(''));
    await until(async () => (await locks.inspect('cart:pipelined-file')).held, 'the lock of the file');
    socket.destroy();
    await until(async () => !(await locks.inspect('cart:pipelined-file')).held, 'the lock is free');
    gates.leave.next('go');
  });

  it('shows no result of a lost lock to the interceptors outside', async () => {
    cached.length = 0;
    expect((await get('/cached/lost').answer).status).toBe(409);
    expect((await get('/cached/kept').answer).body).toEqual({ text: 'kept' });
    expect(cached).toEqual(['kept']);
  });

  it('stops waiting when somebody outside gives the handler up', async () => {
    const lease = await locks.acquire('stock:4');
    const ran = app.get(Stock).ran;
    expect((await get('/gives-up').answer).status).toBe(500);
    await until(async () => (await waiters('stock:4')) === 0, 'no call waits');
    await lease.release();
    expect(app.get(Stock).ran).toBe(ran);
  });

  it('keeps the lock of a method that runs on after somebody outside gave it up', async () => {
    expect((await get('/impatient').answer).status).toBe(500);
    expect((await locks.inspect('impatient')).held).toBe(true);
    gates.leave.next('go');
    await until(async () => !(await locks.inspect('impatient')).held, 'the lock is free');
  });
});

describe('the keys of DistributedLockInterceptor.of', () => {
  it.each([
    ['cart:<0>', /<0>, which is no property of a request.*<user\.id>, <params\.id> or <headers\.x-tenant>/],
    ['cart:<this.id>', /<this\.id>, which is no property of a request/],
    ['cart:<user..id>', /<user\.\.id>, which is no property of a request/],
    ['cart:{user}', /DistributedLockInterceptor\.of has braces/],
    ['', /is an empty string/],
  ])('are refused with the key "%s" when the class is defined', (key, message) => {
    expect(() => DistributedLockInterceptor.of(key)).toThrow(message);
  });

  it('are refused with wrong options of a lock when the class is defined', () => {
    expect(() => DistributedLockInterceptor.of(() => 'cart', { waitTime: -1 })).toThrow(
      LockConfigurationError,
    );
  });
});
