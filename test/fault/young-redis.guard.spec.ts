/** A Redis that has just started may have forgotten held locks. The applications here don't look like tests, unless a title says so. */
import { getEventListeners, once } from 'node:events';
import { createServer, type AddressInfo } from 'node:net';
import { Module } from '@nestjs/common';
import { NestFactory } from '@nestjs/core';
import { createLocks, LockModule, LockService, LockShutdownError, type Locks } from 'nestjs-distributed-lock';
import { redisLock, type RedisLockOptions } from 'nestjs-distributed-lock/redis';
import { eventually } from '../support/eventually';
import { OUTSIDE_TESTS, withVariables } from '../support/outside-tests';
import { printed } from '../support/printed';
import { startRedis, type RedisServer } from '../support/servers/redis-server';

const WAITS = /Redis has just started.*The start waits/g;
const work = (): string => 'ran';

let server: RedisServer;
const opened: Locks[] = [];

beforeEach(async () => (server = await startRedis()));
afterEach(async () => {
  await Promise.all(opened.splice(0).map((locks) => locks.close()));
  await server.stop();
});

async function start(options: RedisLockOptions = {}, variables: NodeJS.ProcessEnv = {}): Promise<Locks> {
  const locks = await withVariables({ ...OUTSIDE_TESTS, ...variables }, () =>
    createLocks({ strategy: redisLock({ url: server.url, ...options }) }),
  );
  opened.push(locks);
  return locks;
}

async function uptime(): Promise<number> {
  return Number(/uptime_in_seconds:(\d+)/.exec(await server.ask('INFO', 'server'))?.[1]);
}

describe('a process that starts after a restart of Redis', () => {
  it('leaves a held lock to its holder, and gets every free one at once', async () => {
    const holder = await start({ afterRestart: 'seen' });
    const lease = await holder.acquire('import', { ttl: '1m' });
    await server.restart({ keepData: false });
    const locks = await start();
    expect(await uptime()).toBeGreaterThanOrEqual(9);
    await eventually(
      'the lock is restored',
      async () => (await server.ask('EXISTS', 'lock:{import}')) === '1',
    );
    expect(await locks.tryAcquire('import')).toBeNull();
    expect(lease.isLost).toBe(false);
    expect(await locks.run('free', work, { waitTime: 0, ttl: '10m' })).toBe('ran');
    await lease.release();

    // Redis is old by now.
    const waits = printed().match(WAITS)?.length;
    await start();
    expect(printed().match(WAITS)?.length).toBe(waits);
  });

  it('keeps locks closed for ten seconds, if Redis was down at its start', async () => {
    await server.kill();
    const locks = await start();
    await server.restart({ keepData: false });
    await locks.run('import', work, { waitTime: '1m', ttl: '10m' });
    expect(await uptime()).toBeGreaterThanOrEqual(9);
  });

  it('lets the calls of a factory and of main.ts wait, each until its signal aborts', async () => {
    const early = (locks: LockService, signal?: AbortSignal) =>
      locks.run('seed', work, { waitTime: 0, ttl: '10m', signal }).catch(({ name }: Error) => name);
    const useFactory = (locks: LockService) => early(locks, AbortSignal.timeout(50));
    @Module({
      imports: [LockModule.forRoot({ strategy: redisLock({ url: server.url }) })],
      providers: [{ provide: 'SEED', inject: [LockService], useFactory }],
    })
    class AppModule {}
    await withVariables(OUTSIDE_TESTS, async () => {
      const app = await NestFactory.create(AppModule, { abortOnError: false });
      const answers = [app.get<string>('SEED'), await early(app.get(LockService))];
      await (await app.init()).close();
      expect([answers, printed().match(WAITS)?.length]).toEqual([['TimeoutError', 'ran'], 1]);
    });
  });

  it('gives up an early call after its waitTime if Redis is silent, and leaves its signal alone', async () => {
    const silent = createServer((socket) => socket.resume()).listen(0, '127.0.0.1');
    await once(silent, 'listening');
    const url = `redis://127.0.0.1:${(silent.address() as AddressInfo).port}`;
    @Module({ imports: [LockModule.forRoot({ strategy: redisLock({ url }) })] })
    class AppModule {}
    await withVariables(OUTSIDE_TESTS, async () => {
      const app = await NestFactory.create(AppModule, { abortOnError: false });
      const { signal } = new AbortController();
      const early = (waitTime: number) =>
        app.get(LockService).run('seed', work, { waitTime, signal, whenUnavailable: 'run' });
      const [patient, hasty] = [early(2_000), early(50)];
      expect(await Promise.race([patient.then(() => 'patient'), hasty])).toBe('ran');
      await patient;
      expect(getEventListeners(signal, 'abort')).toEqual([]);
      await app.close();
    }).finally(() => silent.close());
  });

  it('ends its start if it is closed during the wait', async () => {
    @Module({ imports: [LockModule.forRoot({ strategy: redisLock({ url: server.url }) })] })
    class AppModule {}
    await withVariables(OUTSIDE_TESTS, async () => {
      const app = await NestFactory.create(AppModule, { abortOnError: false });
      const starting = app.listen(0, '127.0.0.1').catch((error: unknown) => error);
      await eventually('the start waits', () => printed().match(WAITS) !== null);
      await app.close();
      expect(await starting).toBeInstanceOf(LockShutdownError);
    });
  });

  it.each<[string, RedisLockOptions, NodeJS.ProcessEnv]>([
    ["with afterRestart: 'seen'", { afterRestart: 'seen' }, {}],
    ['with NODE_ENV=test', {}, { NODE_ENV: 'test' }],
    ['under Jest', {}, { JEST_WORKER_ID: '1' }],
    ['under Vitest', {}, { VITEST: 'true' }],
    ['under node --test', {}, { NODE_TEST_CONTEXT: 'child-v8' }],
  ])('neither waits nor fails a first call %s', async (_, options, variables) => {
    const locks = await start(options, variables);
    expect(await locks.run('first', work, { waitTime: 0, ttl: '10m' })).toBe('ran');
    expect(printed()).not.toMatch(WAITS);
  });
});

describe("a call with whenBusy: 'skip'", () => {
  it.each([0, 1_000])('fails in a grace period, with a waitTime of %d', async (waitTime) => {
    const locks = await start({}, { NODE_ENV: 'test' });
    await server.restart({ keepData: false });
    await eventually('it has reconnected', () => locks.inspect('other').then(Boolean, () => false));
    const options = { waitTime, ttl: '10m' } as const;
    await expect(locks.run('invoice:7', work, { ...options, whenBusy: 'skip' })).rejects.toMatchObject({
      code: 'LOCK_BUSY',
      isGracePeriod: true,
    });
    expect(await locks.run('invoice:7', work, { ...options, whenBusy: () => 'busy' })).toBe('busy');
  });

  it('is skipped for a holder that has restored its lock', async () => {
    const [holder, locks] = [await start({}, { NODE_ENV: 'test' }), await start({}, { NODE_ENV: 'test' })];
    const lease = await holder.acquire('invoice:7', { ttl: '10m' });
    await server.restart({ keepData: false });
    await eventually('the lock is restored', () =>
      locks.inspect('invoice:7').then(
        ({ held }) => held,
        () => false,
      ),
    );
    expect(await locks.run('invoice:7', work, { whenBusy: 'skip', ttl: '10m' })).toBeUndefined();
    await lease.release();
  });
});
