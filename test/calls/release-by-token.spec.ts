import { randomUUID } from 'node:crypto';
import { Test } from '@nestjs/testing';
import { Queue, Worker } from 'bullmq';
import {
  createLocks,
  leaseLock,
  LockModule,
  LockService,
  memoryLock,
  type Lease,
  type LockStrategyFactory,
} from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { replaceLocks } from 'nestjs-distributed-lock/testing';
import { loaderOf } from '../docs/page';
import { eventually } from '../support/eventually';
import { RedisLocks, request } from '../support/redis-locks';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import { TcpProxy } from '../support/tcp-proxy';

const LONG = { ttl: 60_000, waitTime: 60_000 };
const REFUSED = {
  code: 'LOCK_CONFIGURATION',
  message: expect.stringContaining('Nothing was released') as string,
};

let redis: RedisServer;
let key: string;
const ends: (() => unknown)[] = [];

beforeAll(async () => (redis = await startRedis()));
beforeEach(() => void (key = `export:${randomUUID()}`));
afterEach(async () => {
  for (const end of ends.splice(0).reverse()) await end();
});
afterAll(() => redis.stop());

async function open(strategy: LockStrategyFactory = redisLock({ url: redis.url })): Promise<LockService> {
  const locks = await createLocks({ strategy, shutdownTimeout: 0 });
  ends.push(() => locks.close());
  return locks;
}

const lossOf = (lease: Lease): Promise<unknown> => eventually('the lock is lost', () => lease.isLost);

describe('the token', () => {
  it.each([Number, String, BigInt])('may arrive as %p', async (convert) => {
    const [one, other] = [await open(), await open()];
    const lease = await one.acquire(key, LONG);
    expect(await other.forceRelease(key, { token: convert(Number(lease.token)) })).toBe(true);
    await lossOf(lease);
  });

  it.each<[string, (lease: Lease) => object]>([
    ['the data of a job', ({ token }) => ({ key, token, account: 7 })],
    ['its lease', (lease) => lease],
  ])('may arrive in %s', async (_, optionsOf) => {
    const locks = await open(memoryLock());
    const options = optionsOf(await locks.acquire(key));
    expect(await locks.forceRelease(key, options)).toBe(true);
    await locks.acquire(key);
    expect(await locks.forceRelease(key, options)).toBe(false);
  });

  it('frees nothing if it is lost, malformed or misplaced', async () => {
    const locks = await open(memoryLock());
    const lease = await locks.acquire(key);
    const { token } = lease;
    const bad = [
      undefined,
      null,
      '',
      ' ',
      'undefined',
      '1e3',
      `${token} `,
      NaN,
      -1,
      1.5,
      2 ** 53,
      2n ** 64n,
      true,
      [token],
      {},
    ];
    const misplaced = [
      token,
      String(token),
      null,
      [token],
      { tokens: lease.tokens },
      { fencingToken: token },
      { tokn: token },
      { tokn: undefined },
      { key, token: undefined },
    ];
    for (const options of [...bad.map((each) => ({ token: each })), ...misplaced])
      await expect(locks.forceRelease(key, options as never)).rejects.toMatchObject(REFUSED);
    expect(lease.isLost).toBe(false);
    const ofHolders = {
      ttl: 1,
      signal: lease.signal,
      batch: 2,
      oncePerTick: true,
      catchUp: 1,
      retryDelay: 1,
    };
    expect(await locks.forceRelease(key, { strategy: undefined, ...ofHolders })).toBe(true);
  });

  it('frees one key of several, and one place of a limit', async () => {
    const [one, other] = [await open(), await open()];
    const both = await one.acquire([`${key}:a`, `${key}:b`], LONG);
    const places = await Promise.all([1, 2].map(() => one.acquire(key, { ...LONG, limit: 2 })));
    expect(await other.forceRelease(`${key}:b`, { token: both.tokens.get(`${key}:b`) })).toBe(true);
    expect(await other.forceRelease(key, { token: places[1].token })).toBe(true);
    await Promise.all([lossOf(both), lossOf(places[1])]);
    expect((await other.inspect(`${key}:a`)).held).toBe(true);
    expect((await other.inspect(key)).holders).toMatchObject([{ token: places[0].token }]);
  });

  it.each([
    [`user:${randomUUID().toUpperCase()}`, {}],
    ['user:Ann', { normalize: true }],
  ])('frees all spellings of a key: %#', async (typed, options) => {
    const [one, other] = [await open(), await open()];
    const { token } = await one.acquire(typed, { ...LONG, ...options });
    expect(await other.forceRelease(typed, { token, ...options })).toBe(true);
    await (await other.acquire(typed, { waitTime: 15_000, ...options })).release();
  });

  it.each([
    ['runs', true],
    ['has ended', true],
    ['has ended', false],
  ])('ends the holdAtLeast of a UUID in capitals whose call %s, with a token: %s', async (state, byToken) => {
    const [one, other] = [await open(), await open()];
    const typed = `user:${randomUUID().toUpperCase()}`;
    const lease = await one.acquire(typed, { ...LONG, holdAtLeast: 600_000 });
    if (state === 'has ended') await lease.release();
    await expect(other.acquire(typed, { waitTime: 0 })).rejects.toMatchObject({ code: 'LOCK_BUSY' });
    expect(await other.forceRelease(typed, byToken ? { token: lease.token } : {})).toBe(true);
    await (await other.acquire(typed, { waitTime: 10_000 })).release();
  });
});

describe('a strategy or store that checks no tokens', () => {
  it('is not given a token, even if it copies the traits of one that checks', async () => {
    const forceRelease = jest.fn(() => Promise.resolve(true));
    const wrapper: LockStrategyFactory = (nest) => {
      const inner = memoryLock()(nest);
      return { traits: inner.traits, acquire: inner.acquire.bind(inner), forceRelease };
    };
    const store = leaseLock(() => ({
      fencing: true,
      take: () => Promise.resolve({ isTaken: true, token: 1 }),
      renew: () => Promise.resolve(true),
      release: () => Promise.resolve(),
      forceRelease,
    }));
    for (const locks of [await open(wrapper), await open(store)]) {
      await using lease = await locks.acquire(key);
      await expect(locks.forceRelease(key, { token: lease.token })).rejects.toMatchObject(REFUSED);
    }
    expect(forceRelease).not.toHaveBeenCalled();
  });
});

it('checks the token under replaceLocks, with a named strategy', async () => {
  const builder = Test.createTestingModule({
    imports: [LockModule.forRoot({ strategy: memoryLock(), strategies: { jobs: memoryLock() } })],
  });
  const testLocks = replaceLocks(builder);
  const app = await (await builder.compile()).init();
  ends.push(() => app.close());
  const locks = app.get(LockService);
  await using lease = await locks.acquire(key, { strategy: 'jobs' });
  expect(await locks.forceRelease(key, { strategy: 'jobs', token: Number(lease.token) + 1 })).toBe(false);
  expect(await locks.forceRelease(key, { strategy: 'jobs', token: lease.token })).toBe(true);
  expect(testLocks.log.map(({ what }) => what)).toEqual(['acquired', 'lost']);
});

describe('with redisLock()', () => {
  /** Three calls that share a grant, of which the first has the lock. */
  async function batchOf<T>(other: LockService, ask: () => Promise<T>): Promise<Promise<T>[]> {
    const blocker = await other.acquire(key, LONG);
    const calls = [ask(), ask(), ask()];
    for (const call of calls) call.catch(() => undefined);
    await eventually('all wait', async () => (await other.inspect(key)).waiters.length === 3);
    await blocker.release();
    await calls[0];
    return calls;
  }

  it.each([
    ['another process', false],
    ['the same process', true],
  ])('frees one call of a batch, from %s and with a prefix', async (_, isOwn) => {
    const strategy = redisLock({ url: redis.url, prefix: 'shop:' });
    const [one, other] = [await open(strategy), await open(strategy)];
    const calls = await batchOf(other, () => one.acquire(key, { ...LONG, holdAtLeast: 30_000 }));
    const force = (token: unknown): Promise<boolean> =>
      (isOwn ? one : other).forceRelease(key, { token: Number(token) });
    const first = await calls[0];
    expect(await force(Number(first.token) + 2)).toBe(false);
    expect([await force(first.token), first.isLost]).toEqual([true, true]);

    const second = await calls[1];
    expect((await other.inspect(key)).holders).toMatchObject([{ token: first.token }]);
    expect([await force(first.token), second.isLost]).toEqual([false, false]);
    await second.release();
    // Only its holdAtLeast is left.
    expect([await force(second.token), second.isLost]).toEqual([true, false]);

    const third = await calls[2];
    expect([await force(second.token), await force(third.token)]).toEqual([false, true]);
    expect((await other.inspect(key)).held).toBe(false);
  });

  it('frees only the last call of a batch whose process does not answer', async () => {
    // Without an application it ignores questions.
    const strategies = new RedisLocks(() => ({ url: redis.url }));
    ends.push(() => strategies.close());
    const [silent, other] = [await strategies.connected(), await open()];
    const calls = await batchOf(other, () => silent.acquire(request({ key, ...LONG })));
    const [first, second] = [await calls[0], calls[1]];
    await first.release();
    await (await second).release();
    const last = await calls[2];
    await expect(other.forceRelease(key, { token: first.token })).rejects.toMatchObject({
      code: 'LOCK_UNAVAILABLE',
      message: expect.stringContaining('gave no answer') as string,
    });
    expect(last.isLost).toBe(false);
    expect(await other.forceRelease(key, { token: last.token })).toBe(true);
    await eventually('it has lost the lock', () => last.isLost === true);
  });

  it('leaves the next holder alone at a retry after a lost reply', async () => {
    const proxy = await TcpProxy.open(redis);
    ends.push(() => proxy.close());
    const [one, operator] = [await open(), await open(redisLock({ url: `redis://127.0.0.1:${proxy.port}` }))];
    // Loads the script, so that one command does the release.
    await operator.forceRelease(key);
    const { token, signal } = await one.acquire(key, LONG);
    const waiter = one.acquire(key, LONG);
    proxy.slowDown(300);
    signal.addEventListener('abort', () => proxy.cut());
    await operator.forceRelease(key, { token }).catch(() => undefined);
    const next = await waiter;
    proxy.slowDown(undefined);
    await eventually(
      'the retry is answered',
      async () => (await operator.forceRelease(key, { token }).catch(() => undefined)) === false,
    );
    await next.extend(LONG.ttl);
  });

  it.each([1, 2, 20])(
    'ends one of %i places under holdAtLeast after their process has ended',
    async (limit) => {
      const [one, other] = [await open(), await open()];
      const options = { ...LONG, ...(limit > 1 && { limit }) };
      const leases = await Promise.all(
        Array.from({ length: limit }, () => one.acquire(key, { ...options, holdAtLeast: '1h' })),
      );
      for (const lease of leases) await lease.release();
      await ends.shift()?.();
      const waiter = other.acquire(key, options);
      await eventually('it waits', async () => (await other.inspect(key)).waiters.length === 1);
      const { token } = leases[limit - 1];
      expect(await other.forceRelease(key, { token })).toBe(true);
      await waiter;
      expect(await other.forceRelease(key, { token })).toBe(false);
      expect((await other.inspect(key)).holders).toHaveLength(limit);
    },
  );

  it('ends the holdAtLeast of an ended batch only by its own token', async () => {
    const [one, other] = [await open(), await open()];
    const calls = await batchOf(other, () => one.acquire(key, { ...LONG, holdAtLeast: '1h' }));
    const force = (token: number): Promise<boolean> => other.forceRelease(key, { token });
    const first = Number((await calls[0]).token);
    await force(first);
    await (await calls[1]).release();
    await ends.shift()?.();
    await eventually(
      'its process has left',
      async () => (await other.inspect(key)).holders[0].token === undefined,
    );
    expect([await force(first), await force(first + 2), await force(first + 1)]).toEqual([
      false,
      false,
      true,
    ]);
  });

  it('takes no small token for that of a holdAtLeast without a process', async () => {
    const [one, other] = [await open(), await open()];
    await (await one.acquire(key, { holdAtLeast: 60_000 })).release();
    await ends.shift()?.();
    expect(await other.forceRelease(key, { token: 0 })).toBe(false);
    expect((await other.inspect(key)).held).toBe(true);
  });
});

it('hands a lock over to a job, as docs/guides/queues.md shows', async () => {
  const noPauses = { 'node:timers/promises': { setTimeout: () => undefined } };
  const { Exports, ExportsProcessor } = loaderOf('docs/guides/queues.md', noPauses)('./exports') as {
    Exports: new (locks: LockService, queue: Queue) => { start(account: number): Promise<void> };
    ExportsProcessor: new (locks: LockService) => { process(job: unknown): Promise<void> };
  };
  const connection = { host: redis.host, port: redis.port };
  const [web, jobs] = [await open(), await open()];
  const [queue, worker] = [new Queue('exports', { connection }), new Worker('exports', null, { connection })];
  ends.push(() => Promise.all([queue.close(), worker.close()]));
  const [exports, processor] = [new Exports(web, queue), new ExportsProcessor(jobs)];

  await exports.start(7);
  await expect(exports.start(7)).rejects.toThrow('An export is running.');
  const job = await worker.getNextJob('worker');
  await processor.process(job);
  await eventually('the next export starts', () =>
    exports.start(7).then(
      () => true,
      () => false,
    ),
  );
  await processor.process(job);
  await expect(exports.start(7)).rejects.toThrow('An export is running.');
});
