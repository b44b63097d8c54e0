import { Injectable } from '@nestjs/common';
import { Test, type TestingModule } from '@nestjs/testing';
import { Cluster } from 'ioredis';
import { ExclusiveJob, LockModule, LockService } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { HELD_AT_LEAST } from '../../libs/lock/src/contracts/lock-strategy';
import { eventually } from '../support/eventually';
import { startRedisCluster } from '../support/servers/redis-cluster';
import { startSentinels } from '../support/servers/redis-sentinel';
import { startRedis } from '../support/servers/redis-server';

const HOUR = 3_600_000;
const HOLD = { holdAtLeast: HOUR, waitTime: '1m' } as const;

@Injectable()
class Jobs {
  readonly region = 'eu';

  @ExclusiveJob('report', HOLD)
  async report() {}

  @ExclusiveJob('sync:<this.region>', HOLD)
  async sync() {}

  @ExclusiveJob(() => 'clean', HOLD)
  async clean() {}

  @ExclusiveJob('mail:<user>', HOLD)
  async mail(user: number) {
    await Promise.resolve(user);
  }
}

const STORES = {
  async 'one server'() {
    const server = await startRedis();
    return { options: { url: server.url }, masters: [server], stop: () => server.stop() };
  },
  async Cluster() {
    const cluster = await startRedisCluster();
    const client = new Cluster([...cluster.nodes]).on('error', () => undefined);
    const stop = () => (client.disconnect(), cluster.stop());
    return { options: { client }, masters: cluster.servers, stop };
  },
  async Sentinel() {
    const trio = await startSentinels();
    const options = { sentinels: trio.addresses, name: trio.name };
    return { options: { options }, masters: [await trio.master()], stop: () => trio.stop() };
  },
};

describe.each(Object.entries(STORES))('thousands of ended calls with holdAtLeast, on %s', (_name, start) => {
  let store: Awaited<ReturnType<typeof start>>;
  let app: TestingModule;
  let locks: LockService;

  beforeAll(async () => {
    store = await start();
    const imports = [LockModule.forRoot({ strategy: redisLock({ ...store.options, replicas: 0 }) })];
    app = await (await Test.createTestingModule({ imports, providers: [Jobs] }).compile()).init();
    locks = app.get(LockService);
    for (let user = 0; user < 6_500; user += 100)
      await Promise.all(Array.from({ length: 100 }, (_, at) => app.get(Jobs).mail(user + at)));
  });
  afterAll(async () => {
    await app.close();
    await store.stop();
  });

  it('leave the later keys to Redis, which keeps them closed', async () => {
    const { holders } = await locks.inspect('mail:6499');
    expect(holders).toMatchObject([HELD_AT_LEAST]);
    expect(holders[0].remaining).toBeGreaterThan(HOUR * 0.9);
    await eventually('it is busy', () =>
      locks.run('mail:6499', () => false, { waitTime: 0, whenBusy: () => true }),
    );
  });

  it('hand such a key to a waiter after a release by token', async () => {
    const token = await locks.run('offer', (lease) => lease.token, HOLD);
    const next = locks.run('offer', () => 'ran', { waitTime: '1m' });
    expect(await locks.forceRelease('offer', { token })).toBe(true);
    expect(await next).toBe('ran');
  });

  it.each(['mail:200', 'mail:6400'])('list %s as closed, and not as held by a call', async (key) => {
    const next = locks.run(key, () => undefined, { waitTime: '2m' });
    await eventually('the list names holdAtLeast', async () => {
      const list = await locks.list({ search: key });
      return list.locks[0]?.holders[0]?.label === HELD_AT_LEAST.name;
    });
    await locks.forceRelease(key);
    await next;
  });

  it('still restore the first keys, fixed keys of jobs, and claims of ticks', async () => {
    const jobs = app.get(Jobs);
    await Promise.all([
      jobs.report(),
      jobs.sync(),
      jobs.clean(),
      locks.run('@tick:1-2:report', () => 1, HOLD),
      locks.run('eu:@tick:1-2:report', () => 1, HOLD),
    ]);
    for (const master of store.masters) {
      await master.ask('FLUSHALL');
      for (const type of ['pubsub', 'normal']) await master.ask('CLIENT', 'KILL', 'TYPE', type);
    }
    const isHeld = (key: string) =>
      locks.inspect(key).then(
        ({ held }) => held,
        () => undefined,
      );
    for (const key of ['mail:4999', 'report', 'sync:eu', 'clean', '@tick:1-2:report', 'eu:@tick:1-2:report'])
      await eventually(`${key} is restored`, async () => (await isHeld(key)) === true);
    await eventually('a later key is free', async () => (await isHeld('mail:6499')) === false);
  });
});
