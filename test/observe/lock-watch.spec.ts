import { once } from 'node:events';
import { stat } from 'node:fs/promises';
import { Test, type TestingModule } from '@nestjs/testing';
import { Redis } from 'ioredis';
import { eventually } from '../support/eventually';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import { LockModule } from '../../libs/lock/src/nest/module/lock.module';
import { LockLostError, LockUnavailableError } from '../../libs/lock/src/contracts/lock-error';
import type { LockState, LockStrategyFactory } from '../../libs/lock/src/contracts/lock-strategy';
import { LockService } from '../../libs/lock/src/core/service/lock.service';
import { Transaction } from '../../libs/lock/src/transactions/state/transaction';
import { memoryLock } from '../../libs/lock/src/stores/memory/index';
import { redisLock } from '../../libs/lock/src/entries/redis';
import { newInstanceId } from '../../libs/lock/src/stores/redis/strategy-instance-id';
import { LockWatch } from '../../libs/lock/src/observe/watch/lock-watch';

describe('the watch over all locks', () => {
  let server: RedisServer;
  let members: TestingModule[];
  const member = (place: number): TestingModule => {
    const found = members[place];
    if (found === undefined) throw new Error(`There is no process ${place}.`);
    return found;
  };
  const locks = (place: number): LockService => member(place).get(LockService);
  const watch = (place: number): LockWatch => member(place).get(LockWatch);
  const join = async (database = 0): Promise<TestingModule> => {
    const strategy = redisLock({ url: `${server.url}/${database}` });
    const joined = await Test.createTestingModule({
      imports: [LockModule.forRoot({ strategy, shutdownTimeout: 0 })],
    }).compile();
    return joined.init();
  };

  beforeAll(async () => (server = await startRedis()));
  afterAll(() => server.stop());
  beforeEach(async () => {
    members = await Promise.all([join(), join(), join()]);
    await eventually('all answer', async () => (await locks(0).list()).processes === 3);
  });
  afterEach(() => Promise.all(members.map((each) => each.close())));

  it('has the holders and waiters of all processes, in their order', async () => {
    const held = await locks(0).acquire('stock:1');
    const other = await locks(0).acquire('stock:2');
    const long = { waitTime: 100_000 };
    const first = locks(1).run('stock:1', () => undefined, long);
    await eventually('one waits', async () => (await locks(2).inspect('stock:1')).waiters.length === 1);
    const waiting = [first, locks(2).acquire('stock:1', long)] as const;
    await eventually('two wait', async () => (await locks(2).inspect('stock:1')).waiters.length === 2);

    const { locks: listed, more } = await locks(2).list();
    expect(more).toBe(0);
    expect(listed).toMatchObject([
      {
        key: 'stock:1',
        holders: [
          { label: 'LockService.acquire', process: { pid: process.pid, answers: true }, token: held.token },
        ],
        waiting: 2,
        waiters: [{ label: 'LockService.run' }, { label: 'LockService.acquire' }],
      },
      { key: 'stock:2', holders: [{ token: other.token }], waiting: 0 },
    ]);

    expect((await watch(0).overview()).longestWait).toBeGreaterThan(0);
    const { processes, templates, troubled, found } = await watch(1).overview('stock:2');
    expect(processes).toBe(3);
    expect(templates).toMatchObject([{ template: 'stock:<…>', holding: 2, held: undefined }]);
    // After a second, the lock counts as crowded, and its waiters move to a row of its own.
    expect([...templates, ...troubled].reduce((sum, row) => sum + row.waiting, 0)).toBe(2);
    expect(found).toMatchObject([{ key: 'stock:2', holders: [{ token: other.token }] }]);

    await Promise.all([held.release(), other.release()]);
    await waiting[0];
    await (await waiting[1]).release();
  });

  it('puts all waiting calls of a method into one group, though there are more than a hundred', async () => {
    const imports = [LockModule.forRoot({ strategy: memoryLock() })];
    const alone = await (await Test.createTestingModule({ imports }).compile()).init();
    const service = alone.get(LockService);
    const held = await service.acquire('stock:1');
    const waiting = Array.from({ length: 150 }, () => service.run('stock:1', () => undefined));
    await eventually('all wait', async () => (await service.inspect('stock:1')).waiters.length === 150);
    const { lane } = (await alone.get(LockWatch).lock('stock:1')) ?? {};
    expect(lane?.waiters).toMatchObject([{ label: 'LockService.run', count: 150 }]);
    await held.release();
    await Promise.all(waiting);
    await alone.close();
  });

  it('counts no lock as in trouble only because a call waits for it', async () => {
    const alone = await Test.createTestingModule({
      imports: [LockModule.forRoot({ strategy: memoryLock() })],
    }).compile();
    const service = alone.get(LockService);
    const keys = Array.from({ length: 45 }, (_, number) => `stock:${number}`);
    const held = await service.acquire(keys);
    const waiting = keys.map((key) => service.run(key, () => undefined));
    const overview = () => alone.get(LockWatch).overview('stock');
    await eventually('all wait for long', async () => (await overview()).longestWait > 1_100);
    expect(await overview()).toMatchObject({ troubled: [], moreTroubled: 0 });
    await held.release();
    await Promise.all(waiting);
    await alone.close();
  });

  it('tells which locks a waiter holds, in nested calls and in one for several keys', async () => {
    const held = await locks(0).acquire(['import', 'z']);
    const nested = locks(1).run('catalog', () => locks(1).run('import', () => undefined));
    const several = locks(1).run(['a', 'z'], () => undefined);
    const behind = locks(2).run('catalog', () => undefined);
    await eventually('all wait', async () => {
      const lengths = ['import', 'z', 'catalog'].map(
        async (key) => (await locks(0).inspect(key)).waiters.length,
      );
      return (await Promise.all(lengths)).every((length) => length === 1);
    });
    expect(await watch(0).lock('import')).toMatchObject({
      queue: [{ label: 'LockService.run', holds: [{ key: 'catalog', waiting: 1 }] }],
      moreQueued: 0,
      mayRelease: true,
    });
    expect(await watch(0).lock('z')).toMatchObject({ queue: [{ holds: [{ key: 'a', waiting: 0 }] }] });
    expect(await watch(0).lock('unused')).toBeUndefined();
    await held.release();
    await Promise.all([nested, several, behind]);
  });

  it('finds a lock by the key as its call has typed it', async () => {
    await using held = await locks(0).acquire('report:EU');
    expect(await watch(1).lock(held.key)).toMatchObject({
      lane: { key: 'report:eu', holders: [{ token: held.token }] },
    });
  });

  it('releases a lock only from the holder that was shown, and shows it as released then', async () => {
    const held = await locks(0).acquire('stock:1');
    expect(await watch(1).release('stock:1', 1)).toBe('changed');
    expect(held.isLost).toBe(false);
    const { lane } = (await watch(1).lock('stock:1')) ?? {};
    expect(await watch(1).release('stock:1', lane?.holders[0]?.token ?? 0)).toBe('released');
    expect(await watch(1).release('stock:1', held.token ?? 0)).toBe('free');
    await eventually('it is lost', async () => held.isLost);
    await held.release();
    expect((await watch(1).overview()).troubled).toMatchObject([
      { key: 'stock:1', trouble: 'lost', isReleased: true },
    ]);
  });

  it('releases no lock in memory that another process showed', async () => {
    const open = async (): Promise<TestingModule> =>
      Test.createTestingModule({ imports: [LockModule.forRoot({ strategy: memoryLock() })] }).compile();
    const [one, two] = [await open(), await open()];
    const shown = await one.get(LockService).acquire('stock:1');
    const other = await two.get(LockService).acquire('stock:1');
    expect(await two.get(LockWatch).release('stock:1', shown.token ?? 0)).toBe('changed');
    expect(other.isLost).toBe(false);
    await Promise.all([shown.release(), other.release()]);
    await Promise.all([one.close(), two.close()]);
  });

  it('has no locks of processes that use another database of the same Redis', async () => {
    const [staging, production] = [await join(1), await join(2)];
    const held = await production.get(LockService).acquire('stock:1');
    expect(await production.get(LockService).list()).toMatchObject({ locks: [{}], processes: 1 });
    expect(await staging.get(LockService).list()).toMatchObject({ locks: [], processes: 1 });
    await held.release();
    await Promise.all([staging.close(), production.close()]);
  });

  it('has each lock and each process once, though two strategies have the same prefix', async () => {
    const url = `${server.url}/3`;
    const strategies = {
      default: redisLock({ url }),
      fast: redisLock({ url, bypass: 64, resources: ['stock'] }),
    };
    const shop = await Test.createTestingModule({
      imports: [LockModule.forRoot({ strategies, shutdownTimeout: 0 })],
    }).compile();
    await shop.init();
    const service = shop.get(LockService);
    const held = [await service.acquire('stock:1'), await service.acquire('import')];
    await eventually('both strategies answer', async () => (await service.list()).locks.length === 2);
    expect(await service.list()).toMatchObject({
      locks: [{ key: 'import' }, { key: 'stock:1' }],
      processes: 1,
    });
    const { templates } = await shop.get(LockWatch).overview();
    expect(templates).toMatchObject([{ template: 'import' }, { template: 'stock:<…>', holding: 1 }]);
    await Promise.all(held.map((lease) => lease.release()));
    await shop.close();
  });

  it('releases one of several holders', async () => {
    const held = [await locks(0).acquire('mail', { limit: 3 }), await locks(1).acquire('mail', { limit: 3 })];
    const { lane } = (await watch(2).lock('mail')) ?? {};
    expect(lane).toMatchObject({ holders: held.map(({ token }) => ({ token, limit: 3 })) });
    expect(await watch(2).release('mail', held[1]?.token ?? 0)).toBe('released');
    await eventually('one is lost', async () => held[1]?.isLost === true);
    expect(held[0]?.isLost).toBe(false);
    await Promise.all(held.map((lease) => lease.release()));
  });

  it('names no process for a lock that holdAtLeast keeps, but for one that a transaction keeps', async () => {
    const run = (key: string, holdAtLeast = 0) => locks(0).run(key, () => undefined, { holdAtLeast });
    await run('settle', 60_000);
    const closed = { label: 'holdAtLeast of an earlier holder', process: { pid: 0 } };
    expect(await watch(1).lock('settle')).toMatchObject({ lane: { holders: [closed] }, mayRelease: false });
    const kept = { process: { pid: process.pid }, token: expect.any(Number) as unknown };
    const transaction = new Transaction({ begunBy: 'lock' });
    await transaction.enter(() => run('stock:1'));
    expect(await watch(1).lock('stock:1')).toMatchObject({ lane: { holders: [kept] }, mayRelease: true });
    await transaction.end(true);
  });

  it('offers no release of a lock that is only closed, because that would hit other holders', async () => {
    const gone = await join();
    await (await gone.get(LockService).acquire('report', { limit: 2, holdAtLeast: 60_000 })).release();
    await gone.close();
    expect(await watch(0).lock('report')).toMatchObject({ lane: { holders: [{}] }, mayRelease: false });
  });

  it('ignores answers that are none, and names servers with another version of the library', async () => {
    const [ears, mouth] = [new Redis(server.url), new Redis(server.url)];
    let answer = '';
    ears.on('smessage', (_channel: string, question: string) => {
      const [asker = '', number = ''] = question.split(' ');
      void mouth.spublish(`lock:{processes}:answers:${asker}`, `${newInstanceId()} ${number} ${answer}`);
    });
    await ears.ssubscribe('lock:{processes}:questions:0');
    const held = await locks(0).acquire('stock:1');
    for (answer of ['nonsense', 'null', '{}']) expect((await locks(0).list()).processes).toBe(3);

    const limitation =
      'Another version of nestjs-distributed-lock runs on web-9: its locks are missing here.';
    const stranger = { host: 'web-9', pid: 7, application: '9' };
    const later = { ...stranger, keys: ['stock:1'], templates: [{ name: 'stock:<id>' }] };
    for (const other of [later, { ...later, keys: [], templates: {} }, stranger]) {
      answer = JSON.stringify(other);
      expect(await locks(0).list()).toMatchObject({ locks: [{ key: 'stock:1' }], limitation });
      expect(await watch(1).overview('stock')).toMatchObject({ found: [{ key: 'stock:1' }], limitation });
      expect(await watch(2).lock('stock:1')).toMatchObject({ lane: { holders: [{}] }, limitation });
    }
    await held.release();
    // One after the other, because the ears may still hear a question.
    await ears.quit();
    await mouth.quit();
  });

  it('has a row for a template among hundreds of single keys', async () => {
    const alone = await Test.createTestingModule({
      imports: [LockModule.forRoot({ strategy: memoryLock() })],
    }).compile();
    await alone.init();
    const service = alone.get(LockService);
    for (let user = 1; user <= 250; user += 1) {
      await service.run('x'.repeat(user), () => undefined);
      await service.run(`user-${user}`, () => undefined);
    }
    await service.run('stock:1', () => undefined);
    const { templates } = await alone.get(LockWatch).overview();
    const names = templates.map(({ template }) => template);
    expect(names).toEqual(expect.arrayContaining(['<other keys>', 'stock:<…>', 'user-<…>', 'x']));
    await alone.close();
  });

  it('finds a contended lock whose template shares a row', async () => {
    const alone = await Test.createTestingModule({
      imports: [LockModule.forRoot({ strategy: memoryLock() })],
    }).compile();
    await alone.init();
    const service = alone.get(LockService);
    for (let length = 1; length <= 60; length += 1) {
      const held = await service.acquire('x'.repeat(length));
      await service.run('x'.repeat(length), () => undefined, { whenBusy: 'skip' });
      await held.release();
    }
    const last = 'x'.repeat(60);
    const lane = { key: last, turnedAway: 1, holds: [{ label: 'LockService.acquire' }] };
    expect(await alone.get(LockWatch).lock(last)).toMatchObject({ lane, siblings: [] });
    expect(await alone.get(LockWatch).overview(last)).toMatchObject({ found: [lane] });
    await alone.close();
  });

  it('finds a lock only with the strategy that locks it', async () => {
    const strategies = { default: memoryLock(), other: memoryLock({ resources: ['invoice'] }) };
    const alone = await Test.createTestingModule({ imports: [LockModule.forRoot({ strategies })] }).compile();
    const service = alone.get(LockService);
    const held = await service.acquire('invoice:7');
    const waiting = service.run('stock:1', () => service.run('invoice:7', () => undefined));
    await eventually('it waits', async () => (await service.inspect('invoice:7')).waiters.length === 1);
    const { found } = await alone.get(LockWatch).overview(':');
    expect(found?.map(({ strategy, key }) => `${strategy} ${key}`)).toEqual([
      'other invoice:7',
      'default stock:1',
    ]);
    await held.release();
    await waiting;
    await alone.close();
  });

  it('does not count the followers of a leader as waiting calls', async () => {
    const ending = new AbortController();
    const { signal } = ending;
    const ended = new Promise<void>((resolve) => signal.addEventListener('abort', () => resolve()));
    const leading = [0, 1, 2].map((place) => locks(place).lead('feed', () => ended, { signal }));
    await eventually('two follow', async () => (await locks(0).inspect('feed')).waiters.length === 2);
    expect((await watch(0).overview('feed')).longestWait).toBe(0);
    ending.abort();
    await Promise.all(leading);
  });

  describe('with locks that are held for over 30 seconds', () => {
    const LONG = { ttl: 600_000 };
    /** Moves the clock of all processes on, but not their timers. */
    const pass = (time: number): void => {
      const now = performance.now.bind(performance);
      skipped += time;
      if (!jest.isMockFunction(performance.now))
        jest.spyOn(performance, 'now').mockImplementation(() => now() + skipped);
    };
    let skipped = 0;
    afterEach(() => {
      jest.restoreAllMocks();
      skipped = 0;
    });

    it('lists the 20 oldest of all processes, and calls none a problem', async () => {
      const keys = Array.from({ length: 90 }, (_, number) => `import:${number}`);
      for (const [number, key] of keys.entries()) {
        await locks(Math.min(number % 9, 1)).acquire(key, LONG);
        pass(100);
      }
      pass(31_000);
      await locks(1).acquire(['young:1', 'young:2'], LONG);
      const { held = [], ...overview } = await watch(2).overview();
      expect(held.map(({ key }) => key).sort()).toEqual(keys.slice(0, 20).sort());
      expect(held[0]).toMatchObject({ key: 'import:0', holders: [{ label: 'LockService.acquire' }] });
      expect(overview).toMatchObject({ troubled: [], moreHeld: 70, heldOver: 30_000 });
    });

    it('lists a hold only under its own strategy', async () => {
      const strategies = { default: memoryLock(), other: memoryLock() };
      const app = await Test.createTestingModule({ imports: [LockModule.forRoot({ strategies })] }).compile();
      const lease = await app.get(LockService).acquire('import', { ...LONG, strategy: 'other' });
      pass(31_000);
      const { held } = await app.get(LockWatch).overview();
      await lease.release();
      await app.close();
      expect(held).toMatchObject([{ key: 'import', strategy: 'other' }]);
    });

    it('leaves out younger holds, leaders and holdAtLeast, and lists a stuck lock once', async () => {
      const ending = new AbortController();
      const { signal } = ending;
      const leading = locks(0).lead('feed', async () => void (await once(signal, 'abort')), {
        ...LONG,
        signal,
      });
      await eventually('one leads', async () => (await locks(0).inspect('feed')).held);
      await locks(0).run('mail', () => undefined, { holdAtLeast: 600_000 });
      const stuck = await locks(0).acquire('stuck', LONG);
      await locks(0).acquire('import', LONG);
      const waiting = locks(1).run('stuck', () => undefined, { ...LONG, waitTime: 600_000 });
      await eventually('one waits', async () => (await locks(0).inspect('stuck')).waiters.length === 1);
      pass(31_000);
      await locks(0).acquire('young', LONG);
      expect(await watch(2).overview()).toMatchObject({
        troubled: [{ key: 'stuck' }],
        held: [{ key: 'import' }],
        moreHeld: 0,
      });
      ending.abort();
      await Promise.all([stuck.release(), waiting, leading]);
    });

    it('counts a lock once, however many calls share it', async () => {
      await locks(0).run('report:1', () => undefined);
      for (let number = 0; number < 50; number += 1)
        await locks(number < 45 ? 0 : 1).acquire('report:1', { ...LONG, shared: true });
      pass(100);
      await locks(0).acquire('import', LONG);
      pass(31_000);
      expect(await watch(2).overview()).toMatchObject({
        held: [{ key: 'report:1' }, { key: 'import' }],
        moreHeld: 0,
      });
    });

    it('lists one in memory, also beside more waiting calls than are checked', async () => {
      const alone = await Test.createTestingModule({
        imports: [LockModule.forRoot({ strategy: memoryLock() })],
      }).compile();
      const service = alone.get(LockService);
      const importing = await service.acquire('import', LONG);
      pass(31_000);
      const keys = Array.from({ length: 45 }, (_, number) => `stock:${number}`);
      const held = await service.acquire(keys, LONG);
      const waiting = keys.map((key) => service.run(key, () => undefined, { waitTime: 600_000 }));
      await eventually('all wait', async () => (await service.inspect('stock:44')).waiters.length === 1);
      pass(2_000);
      expect(await alone.get(LockWatch).overview()).toMatchObject({ held: [{ key: 'import' }], moreHeld: 0 });
      await Promise.all([importing.release(), held.release(), ...waiting]);
      await alone.close();
    });
  });

  it('keeps the calls of several strategies apart, also for one key', async () => {
    const strategies = { default: memoryLock(), other: memoryLock() };
    const alone = await Test.createTestingModule({ imports: [LockModule.forRoot({ strategies })] }).compile();
    await alone.init();
    const service = alone.get(LockService);
    const held = [await service.acquire('report'), await service.acquire('report', { strategy: 'other' })];
    const each = [
      { strategy: 'default', holders: [{}] },
      { strategy: 'other', holders: [{}] },
    ];
    expect((await service.list()).locks).toMatchObject(each);
    const { templates } = await alone.get(LockWatch).overview();
    expect(templates).toMatchObject([
      { strategy: 'default', holding: 1 },
      { strategy: 'other', holding: 1 },
    ]);
    const waiting = service.run('report', () => undefined, { strategy: 'other' });
    const worst = { locks: [{ strategy: 'other', waiting: 1 }], more: 1 };
    expect(await service.list({ limit: 1 })).toMatchObject(worst);
    await Promise.all(held.map((lease) => lease.release()));
    await waiting;
    await alone.close();
  });

  it('goes on when one of several stores does not answer, and names that store', async () => {
    const ask = (): Promise<never> => Promise.reject(new LockUnavailableError('it is away'));
    const peers = { name: 'process 1', join: () => undefined, ask };
    const away: LockStrategyFactory = (nest) =>
      Object.assign(memoryLock()(nest), { storeName: 'Redis', peers });
    const strategies = { default: away, other: memoryLock() };
    const alone = await Test.createTestingModule({ imports: [LockModule.forRoot({ strategies })] }).compile();
    const { store, limitation, isPartial } = await alone.get(LockWatch).overview();
    expect(isPartial).toBe(true);
    expect(store).toMatchObject({ name: 'memory', isAvailable: true });
    expect(limitation).toContain('Redis does not answer');
    await alone.close();
  });

  it('asks for one key at a time where the store may be the database of the application', async () => {
    let [looking, most] = [0, 0];
    const strategy: LockStrategyFactory = (nest) => {
      const memory = memoryLock()(nest);
      const inspect = memory.inspect?.bind(memory);
      memory.inspect = async (key) => {
        most = Math.max(most, (looking += 1));
        await new Promise((resolve) => setImmediate(resolve));
        looking -= 1;
        return inspect?.(key) ?? { key, held: false, holders: [], waiters: [] };
      };
      return memory;
    };
    const alone = await Test.createTestingModule({ imports: [LockModule.forRoot({ strategy })] }).compile();
    await alone.init();
    const service = alone.get(LockService);
    const lease = await service.acquire(['a', 'b', 'c']);
    expect((await service.list()).locks).toHaveLength(3);
    expect(most).toBe(1);
    await lease.release();
    await alone.close();
  });

  it('does not say since when a lock is held if the store does not know it', async () => {
    const strategy: LockStrategyFactory = (nest) => {
      const holders = [{ name: 'the value 627a' }];
      const inspect = (key: string) => Promise.resolve({ key, held: true, holders, waiters: [] });
      return Object.assign(memoryLock()(nest), { inspect });
    };
    const alone = await Test.createTestingModule({ imports: [LockModule.forRoot({ strategy })] }).compile();
    const { lane } = (await alone.get(LockWatch).lock('import')) ?? {};
    expect(lane?.holders).toEqual([{ label: 'the value 627a', process: expect.anything() as unknown }]);
    await alone.close();
  });

  it.each([
    ['fails', () => Promise.reject(new LockUnavailableError('it is away'))],
    ['does not answer', () => new Promise<never>(() => undefined)],
  ])('does not call a lock free when the store %s', async (_what, inspect) => {
    const strategy: LockStrategyFactory = (nest) => Object.assign(memoryLock()(nest), { inspect });
    const alone = await Test.createTestingModule({ imports: [LockModule.forRoot({ strategy })] }).compile();
    const watch = alone.get(LockWatch);
    expect(await watch.lock('import')).toMatchObject({ store: { isAvailable: false } });
    expect(await watch.release('import', 1)).toBe('unavailable');
    await alone.close();
  });

  it('reads what the store answered while this process was blocked', async () => {
    const block = (): void => {
      const endsAt = performance.now() + 600;
      while (performance.now() < endsAt);
    };
    const inspect = async (key: string): Promise<LockState> => {
      setImmediate(block);
      await stat(__filename);
      return { key, held: false, holders: [], waiters: [] };
    };
    const strategy: LockStrategyFactory = (nest) => Object.assign(memoryLock()(nest), { inspect });
    const alone = await Test.createTestingModule({ imports: [LockModule.forRoot({ strategy })] }).compile();
    expect(await alone.get(LockWatch).lock('import')).toBeUndefined();
    await alone.close();
  });

  it('lists a lock whose strategy throws at once in inspect', async () => {
    const inspect = (): never => {
      throw new Error('not implemented');
    };
    const strategy: LockStrategyFactory = (nest) => Object.assign(memoryLock()(nest), { inspect });
    const alone = await Test.createTestingModule({ imports: [LockModule.forRoot({ strategy })] }).compile();
    const service = alone.get(LockService);
    expect((await service.run('import', () => service.list())).locks).toMatchObject([{ key: 'import' }]);
    await alone.close();
  });

  it('says which locks are missing, and when a job last ran', async () => {
    const alone = await Test.createTestingModule({
      imports: [LockModule.forRoot({ strategy: memoryLock() })],
    }).compile();
    await alone.init();
    await alone.get(LockService).run('settle', () => undefined, { whenBusy: 'skip' });
    const { limitation, jobs, store } = await alone.get(LockWatch).overview();
    expect(limitation).toContain('in the memory of one process');
    expect(store).toMatchObject({ name: 'memory', isAvailable: true });
    expect(jobs).toMatchObject([{ template: 'settle', last: { label: 'LockService.run', host: 'web-1' } }]);
    await alone.close();
  });

  it('has the run of a job that lost its lock, also by holdAtMost', async () => {
    const alone = await Test.createTestingModule({
      imports: [LockModule.forRoot({ strategy: memoryLock() })],
    }).compile();
    const options = { whenBusy: 'skip', holdAtMost: 20 } as const;
    const run = alone.get(LockService).run('settle', ({ signal }) => once(signal, 'abort'), options);
    await expect(run).rejects.toBeInstanceOf(LockLostError);
    const { jobs, troubled } = await alone.get(LockWatch).overview();
    expect(troubled).toMatchObject([{ key: 'settle', trouble: 'lost', isReleased: undefined }]);
    expect(jobs).toMatchObject([{ template: 'settle', runs: [{ label: 'LockService.run' }] }]);
    await alone.close();
  });

  it('has every run of the last 15 minutes, or how many there were', async () => {
    const alone = await Test.createTestingModule({
      imports: [LockModule.forRoot({ strategy: memoryLock() })],
    }).compile();
    const run = (): Promise<void> =>
      alone.get(LockService).run('settle', () => undefined, { whenBusy: 'skip' });
    const look = async () => {
      const { jobs } = await alone.get(LockWatch).overview('settle');
      const { lane } = (await alone.get(LockWatch).lock('settle')) ?? {};
      return { runs: jobs[0]?.runs, holds: lane?.holds, activities: [jobs[0]?.activity, lane?.activity] };
    };
    jest.useFakeTimers({ now: Date.now() });
    try {
      for (let number = 0; number < 85; number += 1) {
        await run();
        jest.advanceTimersByTime(10_000);
      }
      expect(await look()).toMatchObject({ runs: { length: 85 }, holds: { length: 85 } });
      for (let number = 0; number < 450; number += 1) {
        await run();
        jest.advanceTimersByTime(2_000);
      }
      const { activities, ...bars } = await look();
      expect(bars).toEqual({ runs: [], holds: [] });
      for (const activity of activities) expect(activity?.taken.slice(1, -1)).toEqual(Array(88).fill(5));
    } finally {
      jest.useRealTimers();
    }
    await alone.close();
  });

  it('says that the store does not answer, instead of a list of this process alone', async () => {
    const away = await startRedis();
    const strategy = redisLock({ url: away.url });
    const alone = await Test.createTestingModule({
      imports: [LockModule.forRoot({ strategy, shutdownTimeout: 0 })],
    }).compile();
    await alone.init();
    await alone.get(LockService).acquire('stock:1');
    away.pause();
    await expect(alone.get(LockService).list()).rejects.toBeInstanceOf(LockUnavailableError);
    expect(await alone.get(LockWatch).overview()).toMatchObject({
      store: { name: 'Redis', isAvailable: false },
      templates: [{ holding: 1 }],
    });
    away.resume();
    await eventually('it is back', async () => (await alone.get(LockWatch).overview()).store.isAvailable);
    await alone.close();
    await away.stop();
  });
});
