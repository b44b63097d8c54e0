import { randomUUID } from 'node:crypto';
import {
  createLocks,
  DistributedLock,
  LockModule,
  LockService,
  memoryLock,
  assertLocked,
  outsideLocks,
  type LockBusyError,
  type Locks,
  type LockStrategyFactory,
} from 'nestjs-distributed-lock';
import { Test } from '@nestjs/testing';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { command } from '../managed/support';
import { startPostgres, type PostgresServer } from '../support/servers/postgres-server';
import { startRedis, type RedisServer } from '../support/servers/redis-server';

const LONG = { ttl: 60_000, waitTime: 20_000 };
let redis: RedisServer;
let postgres: PostgresServer;

beforeAll(async () => ([redis, postgres] = await Promise.all([startRedis(), startPostgres()])));
afterAll(() => Promise.all([redis.stop(), postgres.stop()]));

describe.each<[string, () => LockStrategyFactory]>([
  ['memoryLock()', () => memoryLock()],
  ['redisLock()', () => redisLock({ url: redis.url })],
  ['sqlLock()', () => sqlLock({ url: postgres.url })],
])('%s', (_, strategy) => {
  let locks: Locks;
  beforeAll(async () => (locks = await createLocks({ strategy: strategy(), shutdownTimeout: 0 })));
  afterAll(() => locks.close());

  describe.each([
    ['a UUID in capitals', () => `user:${randomUUID().toUpperCase()}`, {}],
    ['a name in capitals', () => `user:Ann:${randomUUID()}`, {}],
    ['normalize: false', () => `user:${randomUUID().toUpperCase()}`, { normalize: false }],
  ])('with %s', (_name, newKey, options) => {
    it.each([
      ['runs', true],
      ['runs', false],
      ['has ended', true],
      ['has ended', false],
    ])('shows and ends the holdAtLeast of a call that %s, by token: %s', async (state, byToken) => {
      const key = newKey();
      const lease = await locks.acquire(key, { ...LONG, ...options, holdAtLeast: '1h' });
      if (state === 'has ended') await lease.release();
      expect(await locks.inspect(key, options)).toMatchObject({ key, held: true, holders: [{}] });
      const next = locks.acquire(key, { ...LONG, ...options });
      expect(await locks.forceRelease(key, { ...options, ...(byToken && { token: lease.token }) })).toBe(
        true,
      );
      await next;
      expect(await locks.forceRelease(key, { ...options, token: lease.token })).toBe(false);
      await (await next).extend(120_000);
    });

    it('shows and frees a holder that has typed the stored key', async () => {
      const key = newKey();
      const { token } = await locks.acquire(key.toLowerCase(), { ...LONG, ...options });
      expect(await locks.inspect(key, options)).toMatchObject({ key, held: true, holders: [{ token }] });
      expect(await locks.forceRelease(key, options)).toBe(true);
      expect((await locks.inspect(key, options)).held).toBe(false);
    });
  });

  it('takes one lock for all spellings in a call, and shows each as it was typed', async () => {
    const keys = ['seat:007', 'seat:7', 'seat: 7'];
    await using lease = await locks.acquire(keys, LONG);
    expect((await locks.list()).locks.filter(({ key }) => key.startsWith('seat'))).toMatchObject([
      { key: 'seat:7' },
    ]);
    expect([...lease.tokens].sort()).toEqual(keys.map((key) => [key, lease.token]).sort());
    await lease.run(() => locks.run('seat:+7', () => assertLocked('seat:07'), { waitTime: 0 }));
    await expect(locks.acquire('seat:0007', { waitTime: 0 })).rejects.toMatchObject({ key: 'seat:0007' });
  });

  it('keeps spellings apart with normalize: false', async () => {
    const options = { ...LONG, normalize: false };
    await using lease = await locks.acquire('code:aB', options);
    await using other = await locks.tryAcquire('code:Ab', { ...options, waitTime: 0 });
    expect([lease.key, other?.key]).toEqual(['code:aB', 'code:Ab']);
  });

  it('finishes carts that spell their ids differently', async () => {
    const carts = [
      ['sku:09', 'sku:10'],
      ['sku:9', 'sku:10'],
      ['sku:010', 'sku:9'],
    ];
    const done = Array.from({ length: 12 }, (_, index) => locks.run(carts[index % 3], () => 1, LONG));
    expect(await Promise.all(done)).toHaveLength(12);
  });

  it('tells the whole wait of a call with two keys', async () => {
    const first = await locks.acquire('account:1', LONG);
    await using second = await locks.acquire('account:2', LONG);
    setTimeout(() => void first.release(), 200);
    const error = await locks
      .acquire(['account:1', second.key], { waitTime: 400 })
      .catch((each: LockBusyError) => each);
    const { waited, message } = error as LockBusyError;
    expect(waited).toBeGreaterThan(350);
    expect(message).toContain(`(waited ${Math.round(waited)} ms`);
  });
});

it('lets a placeholder, a function and LockService exclude each other', async () => {
  class Shop {
    @DistributedLock('item:<id>', { whenBusy: 'skip' })
    async byPlaceholder(id: string): Promise<string | undefined> {
      return Promise.resolve(id);
    }

    @DistributedLock((id: string) => `item:${id}`, { whenBusy: 'skip' })
    async byFunction(id: string): Promise<string | undefined> {
      return Promise.resolve(id);
    }
  }
  const imports = [LockModule.forRoot({ strategy: redisLock({ url: redis.url }) })];
  const app = await (await Test.createTestingModule({ imports, providers: [Shop] }).compile()).init();
  const shop = app.get(Shop);
  for (const [held, asked] of [
    ['1', '01'],
    ['SAVE10', 'save10'],
    ['urn:isbn:1', 'urn:isbn:1'],
    ['{100%}', '{100%}'],
  ]) {
    const answers = () => Promise.all([shop.byPlaceholder(asked), shop.byFunction(asked)]);
    expect(await app.get(LockService).run(`item:${held}`, () => outsideLocks(answers))).toEqual([
      undefined,
      undefined,
    ]);
  }
  await app.close();
});

it.each([
  ['invoice:2027-<0>', '42', '042'],
  ['stock:v1.<0>', '42', '042'],
  ['stock:item.<0>', '42', ' 42'],
  ['seat:<0>x', '7', '07'],
  ['<0>:stock', 'acme', 'Acme'],
])('gives the template %s one lock for "%s" and "%s"', async (template, plain, other) => {
  class Shop {
    @DistributedLock(template, { whenBusy: 'skip' })
    async run(_id: string, work = (): unknown => 'ran'): Promise<unknown> {
      return await outsideLocks(work);
    }

    // The start refuses a second value of `normalize` for one template.
    @DistributedLock((id: string) => template.replace('<0>', id), { whenBusy: 'skip', normalize: false })
    async asTyped(_id: string): Promise<unknown> {
      return Promise.resolve('ran');
    }
  }
  const imports = [LockModule.forRoot({ strategy: memoryLock() })];
  const app = await (await Test.createTestingModule({ imports, providers: [Shop] }).compile()).init();
  const shop = app.get(Shop);
  const byText = () =>
    app.get(LockService).run(template.replace('<0>', other), () => 'ran', { whenBusy: 'skip' });
  expect([
    await shop.run(plain, async () => [await shop.run(other), await shop.asTyped(other)]),
    await shop.run(other, async () => [await shop.run(plain), await byText()]),
  ]).toEqual([
    [undefined, 'ran'],
    [undefined, undefined],
  ]);
  await app.close();
});

it.each([
  ['dailyReport', 'claiming'],
  ['DAILYREPORT', 'claiming'],
  ['shard-007:stock:1', 'claiming'],
  ['dailyReport:1', 'claiming'],
  ['dailyreport:1', 'default'],
])('gives %s to the strategy of its other spellings', async (key, expected) => {
  const strategies = { claiming: memoryLock({ resources: ['dailyReport', 'shard-7'] }) };
  await using locks = await createLocks({ strategy: memoryLock(), strategies });
  const { locks: listed } = await locks.run(key, () => locks.list());
  expect(listed).toMatchObject([{ strategy: expected }]);
});

it('lets the command find and end the holdAtLeast of a UUID in capitals', async () => {
  await using locks = await createLocks({ strategy: redisLock({ url: redis.url }) });
  const key = `user:${randomUUID().toUpperCase()}`;
  await (await locks.acquire(key, { holdAtLeast: '1h' })).release();
  expect((await command(['release', key, '--yes'], { REDIS_URL: redis.url })).printed).toContain('Released');
  expect((await locks.inspect(key)).held).toBe(false);
});
