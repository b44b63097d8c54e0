import { randomUUID } from 'node:crypto';
import { Logger } from '@nestjs/common';
import { Cluster, Redis } from 'ioredis';
import type { RedisLockOptions } from 'nestjs-distributed-lock/redis';
import { jobStoreOf, type JobStore } from '../../libs/lock/src/contracts/internal/job-store';
import { eventually } from '../support/eventually';
import { RedisLocks, request } from '../support/redis-locks';
import { startRedisCluster, type RedisCluster } from '../support/servers/redis-cluster';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import { DAY, itKeepsJobRecords, newId, textsIn } from './job-store.cases';

/** Only the commands that locks need. Records must need no others. */
const LOCKS_ACL = `on >secret &lock:* -@all +eval +evalsha +info +command|info +client|setname +select
  +client|info +client|kill +time +wait
  +subscribe +unsubscribe +ssubscribe +sunsubscribe +publish +spublish +pubsub|numsub +pubsub|shardnumsub
  +get +set +getrange +setrange +pexpire +pttl +zadd +zpopmin +zrange +zrem +zscore`.split(/\s+/);

const INDEX = 'lock:{@tick:jobs}:records';

const locks = new RedisLocks(() => ({ replicas: 0 }));
const storeOf = (options: RedisLockOptions): JobStore => jobStoreOf(locks.instance(options)) as JobStore;

beforeAll(() => void Logger.overrideLogger(false));
afterEach(() => locks.close());

describe('the records of jobs in Redis, with an ACL for locks alone', () => {
  let server: RedisServer;
  let redis: Redis;
  const urlOf = (user: string): string => `redis://${user}:secret@${server.host}:${server.port}`;
  const open = (): JobStore => storeOf({ url: urlOf('locks') });

  beforeAll(async () => {
    server = await startRedis();
    redis = new Redis(server.url);
    await redis.call('ACL', 'SETUSER', 'locks', '~lock:*', ...LOCKS_ACL);
  });

  beforeEach(() => redis.flushall());

  afterAll(async () => {
    redis.disconnect();
    await server.stop();
  });

  itKeepsJobRecords(open);

  it('keeps the index as long as its last record, without expired ids', async () => {
    const [store, yearly, brief] = [open(), newId(), newId()];
    await store.replace(yearly, undefined, 'yearly', 400 * DAY);
    await store.replace(brief, undefined, 'brief', 1);
    await eventually('it has expired', async () => (await textsIn(store)).length === 1);

    await store.replace(yearly, 'yearly', 'again', 400 * DAY);

    const record = `lock:{@tick:jobs}:record:${yearly}`;
    expect((await redis.keys('*')).sort()).toEqual([record, INDEX]);
    expect(await redis.zrange(INDEX, '0', '-1')).toEqual([yearly]);
    for (const key of [record, INDEX]) expect(Math.round((await redis.pttl(key)) / DAY)).toBe(400);
    await store.replace(yearly, 'again', undefined, 1);
    expect(await redis.keys('*')).toEqual([]);
  });

  it('lists a record again after Redis lost its index, scripts and connections', async () => {
    const [store, id] = [open(), newId()];
    await store.replace(id, undefined, 'a', DAY);
    await redis.del(INDEX);
    await redis.script('FLUSH');
    await store.replace(id, 'a', 'b', DAY);

    await redis.call('CLIENT', 'KILL', 'USER', 'locks');

    expect(await textsIn(store)).toEqual(['b']);
  });

  it("keeps apart prefixes, and follows that of a user's client", async () => {
    const client = new Redis(server.url, { keyPrefix: 'shop:', lazyConnect: true });

    await storeOf({ client, prefix: 'own:' }).replace(newId(), undefined, 'a', DAY);

    expect(await textsIn(storeOf({ url: server.url, prefix: 'shop:own:' }))).toEqual(['a']);
    expect(await textsIn(open())).toEqual([]);
  });

  it('names the keys that an ACL refuses, and works once it allows the claims of ticks', async () => {
    await redis.call('ACL', 'SETUSER', 'narrow', '~lock:{stock:*', ...LOCKS_ACL);
    const strategy = await locks.connected({ url: urlOf('narrow') });
    const store = jobStoreOf(strategy) as JobStore;
    const lease = await strategy.acquire(request());

    await expect(store.read(newId())).rejects.toMatchObject({
      code: 'LOCK_CONFIGURATION',
      message: expect.stringContaining('Allow the keys lock:*') as string,
    });
    await redis.call('ACL', 'SETUSER', 'narrow', '~lock:{@tick:*');

    expect((await store.read(newId())).text).toBeUndefined();
    expect(lease.signal.aborted).toBe(false);
  });

  it('is unavailable while Redis refuses writes or the password', async () => {
    await redis.config('SET', 'maxmemory', '1');
    const full = open().replace(newId(), undefined, 'a', DAY);
    await expect(full.finally(() => redis.config('SET', 'maxmemory', '0'))).rejects.toMatchObject({
      code: 'LOCK_UNAVAILABLE',
    });
    await expect(storeOf({ url: urlOf('unknown') }).list()).rejects.toMatchObject({
      code: 'LOCK_UNAVAILABLE',
    });
  });
});

describe('the records of jobs in a Cluster', () => {
  let cluster: RedisCluster;
  let prefix: string;
  const open = (): JobStore =>
    storeOf({ client: new Cluster([...cluster.nodes], { lazyConnect: true }), prefix });

  beforeAll(async () => (cluster = await startRedisCluster(2)));
  beforeEach(() => (prefix = `${randomUUID()}:`));
  afterAll(() => cluster.stop());

  itKeepsJobRecords(open);

  it('follows its slot to another node', async () => {
    const [store, id] = [open(), newId()];
    const slot = Number(/\d+/.exec(await cluster.servers[0].ask('CLUSTER', 'KEYSLOT', INDEX)));
    const source = await cluster.serverOf(slot);
    const [target] = cluster.servers.filter((server) => server !== source);
    await store.replace(id, undefined, 'before', DAY);

    await cluster.moveSlot(slot, target, undefined, async () => {
      expect(await store.replace(id, 'before', 'during', DAY)).toBe(true);
    });

    expect(await textsIn(store)).toEqual(['during']);
  });
});
