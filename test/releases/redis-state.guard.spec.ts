import { Logger } from '@nestjs/common';
import { Redis } from 'ioredis';
import { eventually } from '../support/eventually';
import { RedisLocks, request } from '../support/redis-locks';
import { startRedis } from '../support/servers/redis-server';
import { RELEASES, storedDataOf } from './stored-data';

let server: Awaited<ReturnType<typeof startRedis>>;
let redis: Redis;
const locks = new RedisLocks(() => ({ url: server.url }));

beforeAll(async () => {
  Logger.overrideLogger(false);
  server = await startRedis();
  redis = new Redis(server.url);
});
afterEach(async () => {
  await locks.close();
  await redis.flushall();
});
afterAll(async () => {
  redis.disconnect();
  await server.stop();
});

/** Far ahead of the clock, so that only the stored counter can explain a higher token. */
const COUNTER = 8_000_000_000_000_000;
const HOUR = 3_600_000;
const STATE = 'lock:{stock:1}';

/** Stores a state whose lease ends after `rest` milliseconds. Returns when that is. */
async function restore({ state, queue }: { state: string; queue: string[] }, rest: number) {
  const ends = Date.now() + rest;
  await redis.set(STATE, `${COUNTER}${state.length > 16 ? `${state[16]}${ends}${state.slice(30)}` : ''}`);
  for (const [ticket, entry] of queue.entries()) await redis.zadd(`${STATE}:queue`, ticket, entry);
  return ends;
}

const [first, second] = RELEASES.map((release) => storedDataOf(release).redis);
const closedBy = (holder: string) => ({
  state: `${'0'.repeat(16)}-${'0'.repeat(29)}${holder.repeat(32)};;`,
  queue: [],
});
const batch = {
  ...first.wanted,
  state: `${first.wanted.state.slice(0, 78)}10000:65;7,8,9;${'s'.repeat(32)}`,
};

describe.each<readonly [string, { state: string; queue: string[] }]>([
  ...['held', 'job', 'wanted'].flatMap((key) =>
    RELEASES.map((release) => [`"${key}" of ${release}`, storedDataOf(release).redis[key]] as const),
  ),
  ['a batch with bypass and a suspect, of format 1', batch],
  ['a released holdAtLeast of format 1', closedBy('.')],
  ['a grace period of format 1', closedBy('!')],
])('%s', (_name, stored) => {
  it('keeps writers and readers out until it is released by force', async () => {
    await restore(stored, HOUR);
    const strategy = locks.instance();
    expect((await strategy.inspect?.('stock:1'))?.holders).toHaveLength(1);
    for (const limit of [Infinity, 1]) {
      await expect(strategy.acquire(request({ waitTime: 0, limit }))).rejects.toMatchObject({
        code: 'LOCK_BUSY',
      });
    }
    expect(await strategy.forceRelease?.('stock:1')).toBe(true);
    expect((await strategy.acquire(request())).token).toBeGreaterThan(COUNTER);
  });

  it('goes to a waiter when its lease ends, with a higher token', async () => {
    const ends = await restore(stored, 300);
    expect((await locks.instance().acquire(request())).token).toBeGreaterThan(COUNTER);
    expect(Date.now()).toBeGreaterThanOrEqual(ends);
    expect(await redis.zcard(`${STATE}:queue`)).toBe(0);
  });
});

it.each(RELEASES)('counts on from a free lock of %s', async (release) => {
  await restore(storedDataOf(release).redis.free, 0);
  expect((await locks.instance().acquire(request())).token).toBe(COUNTER + 1);
});

it('ends a holdAtLeast by the token that a script of 0.2.0 has erased', async () => {
  const holder = locks.instance();
  const { token = 0 } = await holder.acquire(request({ holdAtLeast: HOUR }));
  await holder.close?.();
  await eventually('its process has left', async () => (await redis.get(STATE))?.[46] === '.');
  await redis.setrange(STATE, 30, '0'.repeat(16));
  expect(await locks.instance().forceReleaseByToken?.('stock:1', token)).toBe(true);
});

it('shows a holder of format 1, and releases it by its token', async () => {
  await restore(batch, HOUR);
  const strategy = locks.instance();
  expect(await strategy.inspect?.('stock:1')).toMatchObject({
    holders: [{ token: batch.token }],
    waiters: [],
  });
  expect(await strategy.forceRelease?.('stock:1', batch.token + 3 * 65)).toBe(false);
  expect(await strategy.forceRelease?.('stock:1', batch.token + 3 * 65 - 1)).toBe(true);
});

it.each([
  ...[
    '',
    '7',
    'sixteen  letters',
    '0000000000000x00',
    '{"format":3,"holder":"web-1"}',
    `${COUNTER}V3`,
    `${COUNTER}-`,
    `${COUNTER}Qv3;`,
    second.held.state.replace(';', ':9;'),
    `${second.held.state}more`,
  ].map((state) => ['SET', state]),
  ['RPUSH', 'a list'],
])('says that the format is unknown, and keeps it, after %s %p', async (command, state) => {
  await redis.call(command, STATE, state);
  const before = await redis.dumpBuffer(STATE);
  const strategy = locks.instance();
  const refusal = {
    code: 'LOCK_CONFIGURATION',
    message: expect.stringMatching(/unknown format.*different prefixes don't exclude each other/) as string,
  };
  await expect(strategy.acquire(request())).rejects.toMatchObject(refusal);
  await expect(strategy.inspect?.('stock:1')).rejects.toMatchObject(refusal);
  await expect(strategy.forceRelease?.('stock:1')).rejects.toMatchObject(refusal);
  expect(await redis.dumpBuffer(STATE)).toEqual(before);
  await redis.del(STATE);
  expect((await strategy.acquire(request())).token).toBeGreaterThan(0);
});
