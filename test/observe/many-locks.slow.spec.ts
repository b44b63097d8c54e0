import { once } from 'node:events';
import { Test, type TestingModule } from '@nestjs/testing';
import { eventually } from '../support/eventually';
import { Random } from '../support/random';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import { LockBusyError } from '../../libs/lock/src/contracts/lock-error';
import type { LockStrategy, LockStrategyFactory } from '../../libs/lock/src/contracts/lock-strategy';
import { LockService } from '../../libs/lock/src/core/service/lock.service';
import { redisLock } from '../../libs/lock/src/entries/redis';
import { LockModule } from '../../libs/lock/src/nest/module/lock.module';
import { memoryLock } from '../../libs/lock/src/stores/memory/index';
import { LockWatch } from '../../libs/lock/src/observe/watch/lock-watch';
import { headlineOf } from '../../libs/lock/src/observe/watch/model/formatting';

const LONG = { ttl: 6_000_000, waitTime: 6_000_000 };
const named = (name: string, length: number): string[] =>
  Array.from({ length }, (_, number) => `${name}${number}`);
const keysOf = (locks: readonly { readonly key: string }[] = []): string[] =>
  locks.map(({ key }) => key).sort();

/** Asks again if a process or Redis was late, as on a busy machine. */
async function whole<Answer extends { readonly processes: number; readonly limitation?: string }>(
  processes: number,
  ask: () => Promise<Answer>,
): Promise<Answer> {
  let answer!: Answer;
  await eventually('all locks are checked', async () => {
    answer = await ask();
    return answer.processes === processes && answer.limitation?.includes('Not all locks') !== true;
  });
  return answer;
}

describe('more locks than are shown', () => {
  const apps: TestingModule[] = [];
  let redis: RedisServer;
  let prefix = 0;
  let skipped = 0;
  const onRedis = (): LockStrategyFactory => redisLock({ url: redis.url, prefix: `${prefix}:` });

  beforeAll(async () => (redis = await startRedis()));
  afterAll(() => redis.stop());
  beforeEach(() => {
    const now = performance.now.bind(performance);
    jest.spyOn(performance, 'now').mockImplementation(() => now() + skipped);
    prefix += 1;
  });
  afterEach(async () => {
    await Promise.all(apps.splice(0).map((app) => app.close()));
    jest.restoreAllMocks();
  });

  async function server(strategy: LockStrategyFactory) {
    const imports = [LockModule.forRoot({ strategy, shutdownTimeout: 0 })];
    const app = await Test.createTestingModule({ imports }).compile();
    app.useLogger(false);
    apps.push(await app.init());
    const locks = app.get(LockService);
    const hold = (keys: readonly string[], shared = false) =>
      Promise.all(keys.map((key) => locks.acquire(key, { ...LONG, shared })));
    const wait = async (keys: readonly string[]): Promise<void> => {
      hold(keys).catch(() => undefined);
      for (const key of keys.slice(-1))
        await eventually('it waits', async () => (await locks.inspect(key)).waiters.length > 0);
    };
    // A late answer of the store gives another error.
    const timeOut = (key: string) =>
      eventually(
        'it is busy',
        async () =>
          (await locks.acquire(key, { waitTime: 20 }).catch((error: unknown) => error)) instanceof
          LockBusyError,
      );
    return { locks, watch: app.get(LockWatch), hold, wait, timeOut };
  }

  describe.each([
    ['three servers on Redis', () => [onRedis(), onRedis(), onRedis()]],
    ['memory', () => [memoryLock()]],
  ])('with %s', (_name, strategies) => {
    it.each([1, 2, 3, 4])('cuts trouble last, and counts each key once: seed %i', async (seed) => {
      const random = new Random(seed * 7_919);
      const servers = await Promise.all(strategies().map(server));
      const any = () => random.pick(servers);
      const some = (name: string): string[] => named(name, random.pick([2, 45, 110]));
      const [led, slow, lost, crowded, young, shared] = [
        'tenant:led',
        'slow:',
        'lost:',
        'hot:',
        'young:',
        'shared:',
      ].map(some);
      const [waited, refused, hung] = ['tenant:waited', 'tenant:refused', 'tenant:hung'].map((name) =>
        named(name, random.between(1, 3)),
      );

      for (const key of [...led, ...led])
        void any().locks.lead(key, async (signal) => void (await once(signal, 'abort')), {
          ttl: LONG.ttl,
        });
      // Holds of this template usually take so long that its short waits are no trouble.
      const usual = await any().hold(['slow:usual', 'slow:normal']);
      skipped += 600_000;
      for (const lease of usual) await lease.release();
      for (const keys of [hung, slow, waited, refused]) await any().hold(keys);
      skipped += 10_000;
      for (const each of [...servers, any()]) await each.hold(shared, true);
      skipped += 31_000;
      await any().wait(slow);
      const leases = await any().hold(lost);
      await Promise.all(lost.map((key) => any().locks.forceRelease(key)));
      await eventually('all are lost', () => leases.every(({ isLost }) => isLost));
      await any().hold([...crowded, ...young]);
      await any().wait([...crowded, ...crowded]);
      await any().wait(waited);
      for (const key of refused) await any().timeOut(key);
      skipped += 2_000;

      const stuck = [...refused, ...waited];
      const troubled = [...stuck, ...lost, ...crowded];
      const notable = [...troubled, ...slow, ...hung];
      for (const keys of [stuck, troubled, notable]) {
        const { locks, more } = await whole(servers.length, () => any().locks.list({ limit: keys.length }));
        expect(keysOf(locks)).toEqual(keys.toSorted());
        expect(locks.length + more).toBe([...notable, ...shared, ...led, ...young].length);
      }
      const {
        held = [],
        moreHeld = 0,
        found = [],
        moreFound = 0,
        ...page
      } = await whole(servers.length, () => any().watch.overview('tenant:'));
      expect(keysOf(page.troubled.slice(0, stuck.length))).toEqual(stuck);
      expect(page.troubled.length + page.moreTroubled).toBe(troubled.length);
      expect(held.length + moreHeld).toBe([...hung, ...slow, ...shared].length);
      expect(keysOf(found.slice(0, stuck.length + hung.length))).toEqual([...hung, ...stuck]);
      expect(found.length + moreFound).toBe([...stuck, ...hung, ...led].length);
      expect(page.isPartial).toBe(false);
    });
  });

  it('keeps a stuck lock that only calls without a wait want', async () => {
    const { locks, hold, wait } = await server(memoryLock());
    await locks.run('import', () => undefined);
    await hold(['import']);
    skipped += 600_000;
    await expect(locks.acquire('import', { waitTime: 0 })).rejects.toThrow(LockBusyError);
    await hold(['hot']);
    await wait(['hot']);
    expect((await locks.list({ limit: 1 })).locks).toMatchObject([{ key: 'import', trouble: 'stuck' }]);
  });

  it('gives no all-clear if a process names its keys and then falls silent', async () => {
    await (await server(onRedis())).hold(['import']);
    const { locks } = await server((nest) => {
      const strategy = onRedis()(nest);
      const { peers } = strategy;
      if (peers === undefined) throw new Error('Redis has peers.');
      const ask = peers.ask.bind(peers);
      jest
        .spyOn(peers, 'ask')
        .mockImplementation((question, names) =>
          names === undefined ? ask(question) : Promise.resolve(new Map<string, string>()),
        );
      return strategy;
    });
    await eventually(
      'it admits the gap',
      async () => (await locks.list()).limitation?.includes('Not all locks') === true,
    );
  });

  it('finds only what matches, and still names the cause', async () => {
    const { locks, watch, hold, wait } = await server(memoryLock());
    await hold(['import']);
    locks.run('catalog', () => hold(['import']), LONG).catch(() => undefined);
    await wait(['catalog']);
    await eventually('it waits', async () => (await locks.inspect('import')).waiters.length > 0);
    skipped += 31_000;
    const found = [{ key: 'catalog', behind: 'import' }];
    expect(await locks.list({ search: 'catalog' })).toMatchObject({ locks: found, more: 0 });
    expect(await watch.overview('catalog')).toMatchObject({ found, moreFound: 0 });
  });

  it('gives no all-clear beyond a thousand wanted keys, and checks long holds first', async () => {
    let inspect: jest.SpyInstance | undefined;
    const { locks, watch, hold, wait } = await server((nest) => {
      const memory: LockStrategy = memoryLock()(nest);
      inspect = jest.spyOn(memory, 'inspect');
      return memory;
    });
    await hold(['import']);
    skipped += 31_000;
    await hold(named('order:', 1_050));
    expect((await locks.list()).limitation).not.toContain('Not all locks');
    await wait(named('order:', 1_050));
    skipped += 2_000;
    inspect?.mockClear();
    expect(headlineOf(await watch.overview()).answer).toBe('Not all locks were checked.');
    expect(inspect?.mock.calls.length).toBeLessThanOrEqual(40);
    await wait(['import']);
    expect(await locks.list({ limit: 1 })).toMatchObject({
      locks: [{ key: 'import', trouble: 'stuck' }],
      more: 1_050,
      limitation: expect.stringContaining('Not all locks') as string,
    });
  });

  it('asks the store about holders that no process reports, up to a limit', async () => {
    const { locks, hold, wait } = await server(onRedis());
    const silent = onRedis()({ strategy: 'default', get: () => undefined as never });
    const holdSilently = (key: string) => silent.acquire({ key, ...LONG, holdAtLeast: 0 });
    try {
      await Promise.all([hold(['hot']), ...named('silent:', 45).map(holdSilently)]);
      await wait(['hot', 'hot', ...named('silent:', 5)]);
      expect(await whole(1, () => locks.list({ limit: 1 }))).toMatchObject({ more: 5 });
      await wait(named('silent:', 45).slice(5));
      expect((await locks.list({ limit: 1 })).limitation).toContain('Not all locks');
    } finally {
      await silent.close?.();
    }
  });
});
