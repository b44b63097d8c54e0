import { Test, type TestingModule } from '@nestjs/testing';
import { eventually } from '../support/eventually';
import { Masters } from '../support/masters';
import { Random } from '../support/random';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import { describeOnDatabases } from '../support/typeorm/lock-bench';
import { DataSource } from 'typeorm';
import type { LockOptions } from '../../libs/lock/src/contracts/options/lock-options';
import type { LockStrategyFactory } from '../../libs/lock/src/contracts/lock-strategy';
import { LockService } from '../../libs/lock/src/core/service/lock.service';
import { quorumLock } from '../../libs/lock/src/entries/quorum';
import { redisLock } from '../../libs/lock/src/entries/redis';
import { sqlLock } from '../../libs/lock/src/entries/sql';
import { typeormLock } from '../../libs/lock/src/entries/typeorm';
import { LockModule } from '../../libs/lock/src/nest/module/lock.module';
import { memoryLock } from '../../libs/lock/src/stores/memory/index';
import { LockWatch } from '../../libs/lock/src/observe/watch/lock-watch';
import { headlineOf, UNCHECKED_HEADLINE } from '../../libs/lock/src/observe/watch/model/formatting';

const LONG = { ttl: 6_000_000, waitTime: 6_000_000 };
const CALM = 'Nothing is stuck.';
const NO_WAIT: LockOptions = { waitTime: 0, whenBusy: () => undefined };
const TIMEOUT: LockOptions = { waitTime: 15, whenBusy: () => undefined };
const SKIP: LockOptions = { whenBusy: 'skip' };
const apps: TestingModule[] = [];
const realNow = performance.now.bind(performance);
afterEach(closeAll);

async function closeAll(): Promise<void> {
  jest.restoreAllMocks();
  await Promise.all(apps.splice(0).map((app) => app.close()));
}

type Server = Awaited<ReturnType<typeof server>>;

async function server(strategy: LockStrategyFactory, dataSource?: DataSource) {
  const app = await Test.createTestingModule({
    imports: [LockModule.forRoot({ strategy, shutdownTimeout: 0 })],
    providers: dataSource === undefined ? [] : [{ provide: DataSource, useValue: dataSource }],
  }).compile();
  app.useLogger(false);
  apps.push(await app.init());
  return { locks: app.get(LockService), watch: app.get(LockWatch) };
}

/** Stops the clock some time ahead, because every page is calm a minute after the last refusal. */
function stopClock(ahead = 0): void {
  jest.spyOn(performance, 'now').mockReturnValue(realNow() + ahead);
}

/** Each user's second click is refused on any server. Then later calls push the first clicks out of each history. */
async function clickTwice(
  servers: readonly Server[],
  users: number,
  {
    second = NO_WAIT,
    holdAtLeast = 0,
    atOnce = 50,
  }: { second?: LockOptions; holdAtLeast?: number; atOnce?: number } = {},
): Promise<void> {
  const random = new Random(users);
  const inGroups = async (length: number, click: (user: number) => Promise<unknown>): Promise<void> => {
    for (let from = 0; from < length; from += atOnce)
      await Promise.all(
        Array.from({ length: Math.min(atOnce, length - from) }, (_, user) => click(from + user)),
      );
  };
  await inGroups(users, async (user) => {
    const lease = await random.pick(servers).locks.acquire(`cart:${user}`, { ...LONG, holdAtLeast });
    if (holdAtLeast > 0) await lease.release();
    expect(await random.pick(servers).locks.run(lease.key, () => 'served', second)).toBeUndefined();
    await lease.release();
  });
  for (const { locks } of servers)
    await inGroups(260, (user) => locks.run(`cart:other${user}`, () => undefined, LONG));
  stopClock();
}

/** Asks again if a process or the store was late, as on a busy machine. */
async function expectHeadline({ watch }: Server, expected: string, processes = 1): Promise<void> {
  await eventually(`the page says: ${expected}`, async () => {
    // Without a search, all viewers get the same overview.
    const overview = await watch.overview('none');
    if (overview.processes !== processes) return false;
    const { answer } = headlineOf(overview);
    expect([expected, UNCHECKED_HEADLINE]).toContain(answer);
    if (answer === CALM) expect(overview.moreHeld).toBe(0);
    return answer === expected;
  });
}

async function expectAllClear(servers: readonly Server[], processes = 1): Promise<void> {
  for (const each of servers.slice(0, 2)) await expectHeadline(each, CALM, processes);
}

describe('the page after refused double clicks', () => {
  let redis: RedisServer;
  let prefix = 0;
  const onRedis = (): LockStrategyFactory => redisLock({ url: redis.url, prefix: `${prefix}:` });
  const several = (length: number, strategy = onRedis) =>
    Promise.all(Array.from({ length }, () => server(strategy())));

  beforeAll(async () => (redis = await startRedis()));
  afterAll(() => redis.stop());
  beforeEach(() => void (prefix += 1));

  it.each([
    [100, 1, 'refused', { second: NO_WAIT }],
    [2_000, 1, 'timed-out', { second: TIMEOUT }],
    [1_000, 2, 'skipped', { second: SKIP }],
    [1_000, 2, 'timed-out', { second: TIMEOUT }],
    [1_500, 8, 'refused', { second: NO_WAIT }],
    [1_000, 1, 'simultaneous', { atOnce: 1_000 }],
    [300, 2, 'holdAtLeast', { holdAtLeast: 600_000 }],
  ])('gives its all-clear for %i users on %i servers: %s', async (users, length, _kind, options) => {
    const servers = await several(length);
    await clickTwice(servers, users, options);
    await expectAllClear(servers, length);
  });

  it('gives its all-clear with memoryLock', async () => {
    const servers = [await server(memoryLock())];
    await clickTwice(servers, 2_000, { holdAtLeast: 600_000 });
    await expectAllClear(servers);
  });

  it.each([
    [1_000, 'cart:hung is stuck.'],
    [2_000, UNCHECKED_HEADLINE],
  ])('gives no all-clear for a hung holder in memory before %i users', async (users, headline) => {
    const only = await server(memoryLock());
    await only.locks.acquire('cart:hung', LONG);
    await only.locks.run('cart:hung', () => undefined, NO_WAIT);
    await clickTwice([only], users, { holdAtLeast: 600_000 });
    stopClock(31_000);
    await expectHeadline(only, headline);
  });

  it('finds no trouble with quorumLock', async () => {
    const masters = await Masters.start(3);
    try {
      const servers = await several(2, () => quorumLock({ nodes: masters.urls, nodeTimeout: '30s' }));
      await clickTwice(servers, 1_000);
      for (const each of servers) await expectHeadline(each, 'Other servers were not checked.');
    } finally {
      await closeAll();
      await masters.stop();
    }
  });

  /** Redis' clock doesn't move in a test, so this strategy reports an older hold of one key. */
  const withOld =
    (key: string): LockStrategyFactory =>
    (nest) => {
      const strategy = onRedis()(nest);
      const inspect = strategy.inspect?.bind(strategy) as NonNullable<typeof strategy.inspect>;
      strategy.inspect = async (asked) => {
        const seen = await inspect(asked);
        const holders = seen.holders.map((holder) => ({ ...holder, heldFor: 40_000 }));
        return asked === key ? { ...seen, holders } : seen;
      };
      return strategy;
    };

  it.each([
    [150, 1],
    [1_000, 1],
    [1_000, 2],
    [1_000, 8],
  ])('finds a silent holder before %i users on %i servers', async (users, length) => {
    const servers = await several(length, () => withOld('cart:hung'));
    const silent = onRedis()({ strategy: 'default', get: () => undefined as never });
    try {
      await servers[0].locks.run('cart:hung', () => undefined, LONG);
      await silent.acquire({ key: 'cart:hung', ...LONG, holdAtLeast: 0 });
      await servers[0].locks.run('cart:hung', () => undefined, NO_WAIT);
      await clickTwice(servers, users, { second: TIMEOUT });
      await expectHeadline(servers[0], 'cart:hung is stuck.', length);
    } finally {
      await silent.close?.();
    }
  });

  it('gives no all-clear for a minute after it has forgotten a refusal', async () => {
    const servers = await several(1);
    await clickTwice(servers, 2_000, { atOnce: 2_000 });
    await expectHeadline(servers[0], UNCHECKED_HEADLINE);
    stopClock(60_000);
    await expectAllClear(servers);
  });

  it('finds a lock that is stuck since the store has reported it as free', async () => {
    const [one, other] = await several(2, () => withOld('cart:7'));
    const silent = onRedis()({ strategy: 'default', get: () => undefined as never });
    try {
      await clickTwice([one, other], 300, { second: TIMEOUT });
      await expectAllClear([one], 2);
      jest.restoreAllMocks();
      await silent.acquire({ key: 'cart:7', ...LONG, holdAtLeast: 0 });
      await one.locks.run('cart:7', () => undefined, NO_WAIT);
      stopClock(31_000);
      await expectHeadline(one, 'cart:7 is stuck.', 2);
    } finally {
      await silent.close?.();
    }
  });

  it('finds the next holder stuck although the refusal came before it', async () => {
    const servers = await several(1);
    await clickTwice(servers, 100);
    await servers[0].locks.acquire('cart:7', LONG);
    stopClock(31_000);
    await expectHeadline(servers[0], 'cart:7 is stuck.');
  });
});

describeOnDatabases('the page after refused double clicks', (bench) => {
  it.each([
    ['typeormLock', () => typeormLock({ connectTimeout: '10m' })],
    ['sqlLock', () => sqlLock({ url: bench.server.url, timeout: '1m' })],
  ])('gives its all-clear with %s', async (_name, strategy) => {
    const open = async () => server(strategy(), await bench.openDataSource());
    const servers = [await open(), await open()];
    await clickTwice(servers, 300, { atOnce: 4 });
    await expectAllClear(servers);
  });
});
