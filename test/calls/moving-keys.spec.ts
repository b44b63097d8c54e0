/** The option `normalize`: in the defaults, for leaders, and as the pair of locks by which a key moves without a stop. */
import { randomUUID } from 'node:crypto';
import { once } from 'node:events';
import { Controller, Post, UseInterceptors, type ModuleMetadata, type Type } from '@nestjs/common';
import { Test, type TestingModule } from '@nestjs/testing';
import {
  DistributedLock,
  DistributedLockInterceptor,
  Leader,
  LockModule,
  LockService,
  outsideLocks,
  type LockDefaults,
} from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { eventually } from '../support/eventually';
import { sharedRedis, type SharedServer } from '../support/servers/shared-server';

let redis: SharedServer;
let app: TestingModule | undefined;

beforeAll(async () => (redis = await sharedRedis()));
afterEach(async () => {
  await app?.close();
  app = undefined;
});
afterAll(() => redis.stop());

async function start(parts: ModuleMetadata, defaults: LockDefaults = {}): Promise<TestingModule> {
  const strategy = redisLock({ url: redis.url, prefix: `${randomUUID()}:` });
  const imports = [LockModule.forRoot({ strategy, defaults })];
  return (app = await (await Test.createTestingModule({ ...parts, imports }).compile()).init());
}

type Billing = Type<{ run(id: string, work?: () => unknown): Promise<unknown> }>;

/** The decorators are listed from top to bottom. */
function service(...decorators: unknown[]): Billing {
  class Billing {
    async run(_id: string, work = (): unknown => 'ran'): Promise<unknown> {
      return await outsideLocks(work);
    }
  }
  const plain = Object.getOwnPropertyDescriptor(Billing.prototype, 'run');
  const decorated = Reflect.decorate(decorators as MethodDecorator[], Billing.prototype, 'run', plain);
  Object.defineProperty(Billing.prototype, 'run', decorated);
  return Billing;
}

const route = (interceptors: Type | Type[], ...locks: unknown[]) => {
  const Route = service(Post(), UseInterceptors(...[interceptors].flat()), ...locks);
  Controller()(Route);
  return Route;
};

const TYPED = { normalize: false };
const SKIP = { whenBusy: 'skip' } as const;
const lock = (options = {}, key: string | ((id: string) => string) = 'customer:<0>') =>
  DistributedLock(key as string, options);
const of = (options = {}) => DistributedLockInterceptor.of('customer:<params.id>', options);
const keyOf = (id: string) => `customer:${id}`;

it('stores each of 64 mails once, although their ids differ only in case', async () => {
  const Mails = service(lock({ ...SKIP, holdAtLeast: '1h' }));
  const mails = (await start({ providers: [Mails] })).get(Mails);
  const ids = Array.from({ length: 64 }, (_, number) =>
    Buffer.from(`a mailbox, folder 1\0\0${String.fromCharCode(number)}\0\0`).toString('base64url'),
  );
  const stored: string[] = [];
  await Promise.all([...ids, ...ids].map((id) => mails.run(id, () => stored.push(id))));
  expect(stored.sort()).toEqual(ids.sort());
});

describe('normalize: false in the defaults', () => {
  it.each(['link:<0>', 'link:2027-<0>', '<0>:link'])('keeps the spellings of %s apart', async (key) => {
    const Links = service(lock(SKIP, key));
    const links = (await start({ providers: [Links] }, TYPED)).get(Links);
    const beside = async (held: string, asked: string) => links.run(held, () => links.run(asked));
    expect([await beside('aB', 'ab'), await beside('042', '42'), await beside('aB', 'aB')]).toEqual([
      'ran',
      'ran',
      undefined,
    ]);
  });

  it('holds for a route', async () => {
    const controllers = [route(DistributedLockInterceptor.of('<query.id>:link'))];
    const strategy = redisLock({ url: redis.url, prefix: `${randomUUID()}:` });
    const imports = [LockModule.forRoot({ strategy, defaults: { ...TYPED, waitTime: 0 } })];
    const module = await Test.createTestingModule({ controllers, imports }).compile();
    const http = module.createNestApplication();
    await http.listen(0, '127.0.0.1');
    await module.get(LockService).acquire('ab:link');
    const post = async (id: string) =>
      (await fetch(`${await http.getUrl()}?id=${id}`, { method: 'POST' })).ok;
    const answers = [await post('aB'), await post('ab')];
    await module.get(LockService).forceRelease('ab:link');
    await http.close();
    expect(answers).toEqual([true, false]);
  });

  it('holds for LockService, unless a call says otherwise', async () => {
    const locks = (await start({}, TYPED)).get(LockService);
    const lease = await locks.acquire('link:aB');
    await using merged = await locks.acquire('link:AB', { normalize: true, waitTime: 0 });
    expect((await locks.list()).locks.map(({ key }) => key).sort()).toEqual(['link:aB', 'link:ab']);
    expect((await locks.inspect('link:aB')).holders).toMatchObject([{ token: lease.token }]);
    expect(await locks.forceRelease('link:aB', { token: lease.token })).toBe(true);
    expect((await locks.inspect(merged.key, { normalize: true })).held).toBe(true);
  });
});

it.each([
  ['its own option', TYPED, {}],
  ['the default', {}, TYPED],
])('a leader keeps its spelling by %s', async (_, options, defaults) => {
  class Consumers {
    @Leader('orderConsumer', options)
    consume(_signal: AbortSignal): void {}

    @Leader('OrderConsumer', options)
    other(_signal: AbortSignal): void {}
  }
  const locks = (await start({ providers: [Consumers] }, defaults)).get(LockService);
  void locks.lead('priceFeed', (signal) => once(signal, 'abort'), options);
  const held = async () => (await locks.list()).locks.filter(({ holders }) => holders.length > 0);
  await eventually('all lead', async () => (await held()).length === 3);
  expect((await held()).map(({ key }) => key).sort()).toEqual([
    'OrderConsumer',
    'orderConsumer',
    'priceFeed',
  ]);
});

describe('two places with one key', () => {
  it.each<[string, ModuleMetadata, LockDefaults?]>([
    ['two methods', { providers: [service(lock(TYPED)), service(lock())] }, {}],
    ['other placeholders', { providers: [service(lock(TYPED)), service(lock({}, 'customer:<_id>'))] }, {}],
    ['one key function', { providers: [service(lock(TYPED, keyOf)), service(lock({}, keyOf))] }, {}],
    ['a fixed key', { providers: [service(lock(TYPED, 'job:A')), service(lock({}, 'job:A'))] }, {}],
    ['a default', { providers: [service(lock({ normalize: true })), service(lock())] }, TYPED],
    ['two routes', { controllers: [route(of(TYPED)), route(of())] }, {}],
    ['a route and a method', { controllers: [route(of(TYPED))], providers: [service(lock())] }, {}],
  ])('fail the start with two values of normalize: %s', async (_, parts, defaults) => {
    await expect(start(parts, defaults)).rejects.toThrow('different values of normalize');
  });

  it.each<[string, ModuleMetadata]>([
    ['a pair on one method', { providers: [service(lock(TYPED), lock()), service(lock())] }],
    ['a pair on one route', { controllers: [route([of(TYPED), of()]), route(of(TYPED))] }],
    ['a pair of a route and its handler', { controllers: [route(of(), lock(TYPED)), route(of())] }],
    ['a key without spellings', { providers: [service(lock(TYPED, 'job:a')), service(lock({}, 'job:a'))] }],
    ['another template', { providers: [service(lock(TYPED)), service(lock({}, 'customer:<0>:cart'))] }],
  ])('start with %s', async (_, parts) => {
    await expect(start(parts)).resolves.toBeDefined();
  });
});

describe.each(['Ann', 'cus_NffrFeUfNV2Hib'])('a pair of locks for %s', (id) => {
  const HELD = { ...SKIP, holdAtLeast: '1h' };

  it.each([
    ['above', [lock({ ...HELD, ...TYPED }), lock(HELD)]],
    ['below', [lock(HELD), lock({ ...HELD, ...TYPED })]],
  ])('runs once, and leaves its holdAtLeast in both ways, with normalize: false %s', async (_, pair) => {
    const Billing = service(...pair);
    const module = await start({ providers: [Billing] });
    const tryWith = (normalize: boolean) => module.get(LockService).tryAcquire(keyOf(id), { normalize });
    expect([await module.get(Billing).run(id), await module.get(Billing).run(id)]).toEqual([
      'ran',
      undefined,
    ]);
    expect([await tryWith(true), await tryWith(false)]).toEqual([null, null]);
  });
});

describe('a key function', () => {
  it.each(['::1', '::ffff:192.0.2.8', '2001:db8::9', '2001:db8:7::', 'arn:aws:s3:::bucket'])(
    'has the lock of a placeholder for %s',
    async (value) => {
      const providers = [service(lock(SKIP)), service(lock(SKIP, keyOf))];
      const module = await start({ providers });
      const [byTemplate, byFunction] = providers.map((each) => module.get(each));
      expect(await byFunction.run(value, async () => [await byTemplate.run(value)])).toEqual([undefined]);
    },
  );

  it.each(['customer:', ':customer', '::', 'a::undefined'])('is refused if it returns %s', async (key) => {
    const Billing = service(lock({}, (id) => id));
    const module = await start({ providers: [Billing] });
    await expect(module.get(Billing).run(key)).rejects.toMatchObject({ name: 'LockKeyError' });
  });
});
