import { Cluster, Command, type Redis } from 'ioredis';
import { eventually } from '../../support/eventually';
import { RedisLocks } from '../../support/redis-locks';
import { startRedisCluster, type RedisCluster } from '../../support/servers/redis-cluster';
import { LockBusyError } from '../../../libs/lock/src/contracts/lock-error';
import type {
  LockRequest,
  LockStrategy,
  StrategyLease,
} from '../../../libs/lock/src/contracts/lock-strategy';

const KEY = 'lock:{stock:1}';
const QUEUE = `${KEY}:queue`;
const SLOT = new Command('get', [KEY]).getSlot() ?? 0;

describe('the lock in a Cluster', () => {
  let servers: RedisCluster;
  let client: Cluster;
  const locks = new RedisLocks(() => ({ client, replicas: 0 }));

  beforeAll(async () => {
    servers = await startRedisCluster();
    client = new Cluster([...servers.nodes]);
    client.on('error', () => undefined);
    await client.ping();
  });

  afterAll(async () => {
    client.disconnect();
    await servers.stop();
  });

  afterEach(async () => {
    await locks.close();
    await Promise.all(client.nodes('master').map((node) => node.flushall()));
  });

  const connected = (): Promise<LockStrategy> => locks.connected();

  function request(change: Partial<LockRequest> = {}): LockRequest {
    return { key: 'stock:1', waitTime: 20_000, ttl: 3_000, holdAtLeast: 0, ...change };
  }

  async function untilQueued(length: number): Promise<void> {
    await eventually(`${length} queued`, async () => (await client.zcard(QUEUE).catch(() => -1)) === length);
  }

  async function everyNode(command: (node: Redis) => Promise<unknown>): Promise<void> {
    await Promise.all(client.nodes('master').map(command));
  }

  it('locks on every node', async () => {
    const a = await connected();
    const b = await connected();
    const keys = Array.from({ length: 50 }, (_, id) => `stock:${id}`);
    const leases = await Promise.all(keys.map((key) => a.acquire(request({ key, ttl: 60_000 }))));
    const stored = await Promise.all(client.nodes('master').map((node) => node.keys('lock:{stock:*}')));
    expect(stored.map((ofNode) => ofNode.length > 0)).toEqual([true, true, true]);
    expect(stored.flat().sort()).toEqual(keys.map((key) => `lock:{${key}}`).sort());
    for (const key of keys) {
      await expect(b.acquire(request({ key, waitTime: 0 }))).rejects.toBeInstanceOf(LockBusyError);
    }
    await Promise.all(leases.map((lease) => lease.release()));
  });

  it('serves calls of several processes in their order, and is busy for the rest', async () => {
    const [a, b, c] = [await connected(), await connected(), await connected()];
    const held = await a.acquire(request());
    await expect(b.acquire(request({ waitTime: 0 }))).rejects.toBeInstanceOf(LockBusyError);
    const { order, calls } = await lineUp([a, b, c], 12);
    await expect(b.acquire(request({ waitTime: 500 }))).rejects.toBeInstanceOf(LockBusyError);
    await held.release();
    await Promise.all(calls);
    expect(order).toEqual([...Array(12).keys()]);
  });

  it.each([
    ['wait', 20_000],
    ["don't wait", 0],
  ])(
    'serves the first calls of a process in order, when the lock is released between them and later ones %s',
    async (_what, waitTime) => {
      const [a, b] = [await connected(), await connected()];
      for (let number = 0; number < 20; number += 1) {
        const key = `stock:first:${number}`;
        const holder = await b.acquire(request({ key }));
        const order: string[] = [];
        const call = async (label: string, terms: Partial<LockRequest> = {}): Promise<void> => {
          const lease = await a.acquire(request({ key, ...terms }));
          order.push(label);
          await lease.release();
        };
        const first = call('first');
        const released = holder.release();
        await new Promise(process.nextTick);
        // Redis answers both meanwhile, and this process has not read so when the second call comes.
        for (const end = performance.now() + 5; performance.now() < end;);
        const second = call('second', { waitTime });
        const isBusy = await second.then(
          () => false,
          (error: unknown) => error instanceof LockBusyError,
        );
        await Promise.all([first, released]);
        expect(order).toEqual(isBusy && waitTime === 0 ? ['first'] : ['first', 'second']);
      }
    },
  );

  it('needs two commands for a lock that is free', async () => {
    const a = await connected();
    await (await a.acquire(request())).release();
    await everyNode((node) => node.config('RESETSTAT'));
    for (let round = 0; round < 20; round += 1) await (await a.acquire(request())).release();
    const stats = await Promise.all(client.nodes('master').map((node) => node.info('commandstats')));
    const calls = stats.map((text) => Number(/cmdstat_evalsha:calls=(\d+)/.exec(text)?.[1] ?? 0));
    expect(calls.reduce((sum, each) => sum + each)).toBe(40);
  });

  it('keeps holder and order when the slot moves to another node', async () => {
    const [a, b, c] = [await connected(), await connected(), await connected()];
    const held = await a.acquire(request());
    const { order, calls } = await lineUp([a, b, c], 12);
    const source = await servers.serverOf(SLOT);
    const target = servers.servers.find((server) => server !== source) ?? source;
    await servers.moveSlot(SLOT, target);
    await eventually('all three are heard by the new node', async () => {
      const node = client.nodes('master').find(({ options }) => options.port === target.port);
      const channels = (await node?.pubsub('SHARDCHANNELS', `${KEY}*`)) as string[];
      return channels.length === 3;
    });
    await untilQueued(12);
    await held.extend(3_000);
    expect(order).toEqual([]);
    expect(held.signal.aborted).toBe(false);
    await held.release();
    await Promise.all(calls);
    expect(order).toEqual([...Array(12).keys()]);
  });

  it('renews, waits and hands off while a slot is moving', async () => {
    const [a, b] = [await connected(), await connected()];
    const held = await a.acquire(request({ ttl: 3_000 }));
    const waiting = b.acquire(request({ ttl: 3_000 }));
    await untilQueued(1);
    const source = await servers.serverOf(SLOT);
    const target = servers.servers.find((server) => server !== source) ?? source;
    const newcomer: Promise<unknown>[] = [];
    await servers.moveSlot(SLOT, target, async () => {
      newcomer.push(a.acquire(request({ ttl: 3_000 })).then((lease) => lease.release()));
      const start = performance.now();
      await eventually('more than a lease has passed', () => performance.now() - start > 3_500);
      expect(held.signal.aborted).toBe(false);
    });
    await held.release();
    await (await waiting).release();
    await Promise.all(newcomer);
  });

  it('answers non-waiting calls while a slot is moving, and when it has moved', async () => {
    const [a, b] = [await connected(), await connected()];
    await (await a.acquire(request())).release();
    const source = await servers.serverOf(SLOT);
    const target = servers.servers.find((server) => server !== source) ?? source;
    const tried: Promise<StrategyLease>[] = [];
    // One of its two keys is there and the other is not, so neither node can run a script for it on the way.
    await servers.moveSlot(SLOT, target, async () => {
      await everyNode((node) => node.config('RESETSTAT'));
      for (const strategy of [a, a, b]) tried.push(strategy.acquire(request({ waitTime: 0 })));
      await eventually('all were turned away', async () => {
        const node = client.nodes('master').find(({ options }) => options.port === source.port);
        const errors = (await node?.info('errorstats')) ?? '';
        return Number(/errorstat_TRYAGAIN:count=(\d+)/.exec(errors)?.[1] ?? 0) >= tried.length;
      });
    });
    const outcomes = await Promise.allSettled(tried);
    const leases = outcomes.flatMap((outcome) => (outcome.status === 'fulfilled' ? [outcome.value] : []));
    const refusals = outcomes.flatMap((outcome) =>
      outcome.status === 'rejected' ? [outcome.reason as unknown] : [],
    );
    expect(leases).toHaveLength(1);
    expect(refusals).toEqual([expect.any(LockBusyError), expect.any(LockBusyError)]);
    await leases[0]?.release();
    // This one does not know yet that the slot has moved.
    const c = await connected();
    await (await c.acquire(request())).release();
    await servers.moveSlot(SLOT, source);
    await (await c.acquire(request({ waitTime: 0 }))).release();
  });

  it('shows and releases a lock where its slot is now', async () => {
    const [a, b] = [await connected(), await connected()];
    await a.inspect?.('stock:1');
    const source = await servers.serverOf(SLOT);
    const target = servers.servers.find((server) => server !== source) ?? source;
    await servers.moveSlot(SLOT, target);
    await b.acquire(request());
    expect(await a.inspect?.('stock:1')).toMatchObject({ held: true });
    await servers.moveSlot(SLOT, source);
    expect(await a.forceRelease?.('stock:1')).toBe(true);
  });

  it('tells a holder without an inbox of the release of its token', async () => {
    const [a, b] = [await connected(), await connected()];
    for (const { peers } of [a, b]) peers?.join(() => '');
    await eventually('it listens', async () => (await b.peers?.ask(''))?.size === 1);
    for (const operator of [a, b]) {
      const lease = await a.acquire(request({ ttl: 600_000, waitTime: 0 }));
      expect(await operator.forceReleaseByToken?.('stock:1', Number(lease.token))).toBe(true);
      await eventually('it has lost the lock', () => lease.isLost === true);
    }
  });

  it('writes nothing to a node that its slot has left, when that comes back', async () => {
    const a = await connected();
    const source = await servers.serverOf(SLOT);
    const target = servers.servers.find((server) => server !== source) ?? source;
    const node = client.nodes('master').find(({ options }) => options.port === target.port);
    const asked = async (): Promise<number> =>
      Number(/cmdstat_asking:calls=(\d+)/.exec((await node?.info('commandstats')) ?? '')?.[1] ?? 0);
    const extendOn = (lease: StrategyLease, duration: number): Promise<void> =>
      eventually('it is extended', () =>
        lease.extend(duration).then(
          () => true,
          () => false,
        ),
      );
    const held = await a.acquire(request({ ttl: 60_000 }));
    // The source has the slot and not the key, so it sends the extension to the target, with ASKING.
    await servers.moveSlot(SLOT, target, undefined, () => extendOn(held, 70_000));
    expect(await asked()).toBeGreaterThan(0);
    await eventually('it knows that the slot has arrived', async () => {
      const before = await asked();
      await extendOn(held, 80_000);
      return (await asked()) === before;
    });
    await servers.moveSlot(SLOT, source);
    // With ASKING the target would take the extension, and refuse the key of the source afterwards (BUSYKEY).
    await servers.moveSlot(SLOT, target, () => extendOn(held, 90_000));
    expect(held.signal.aborted).toBe(false);
    await held.release();
  });

  it('locks again after all have given up a lock that no node could serve for a while', async () => {
    const [a, b] = [await connected(), await connected()];
    const held = await b.acquire(request());
    const heard = a.acquire(request());
    await untilQueued(1);
    await held.release();
    await (await heard).release();
    const source = await servers.serverOf(SLOT);
    const target = servers.servers.find((server) => server !== source) ?? source;
    const kept = await b.acquire(request());
    let answers: readonly unknown[] = [];
    await servers.moveSlot(SLOT, target, async () => {
      // It is held and its queue is empty, so one of its two keys is missing: the server can't know where that one is.
      // Some waits end while a node is being asked once more.
      const waitTimes = [0, ...Array.from({ length: 400 }, (_, count) => 1_000 + count / 2)];
      const waits = waitTimes.map((waitTime) => a.acquire(request({ waitTime })).catch(String));
      answers = await Promise.all(waits);
    });
    const truth = expect.stringMatching(/no node of the Cluster serves it now \(TRYAGAIN/) as unknown;
    expect(new Set(answers)).toEqual(new Set([truth]));
    await kept.release();
    await (await a.acquire(request())).release();
  });

  it('goes on when every connection is cut', async () => {
    const [a, b] = [await connected(), await connected()];
    const held = await a.acquire(request());
    const { order, calls } = await lineUp([a, b], 6);
    await everyNode(async (node) => {
      const clients = String(await node.client('LIST')).split('\n');
      for (const each of clients.filter((line) => line.includes('name=nestjs-distributed-lock'))) {
        await node.client('KILL', 'ID', /id=(\d+)/.exec(each)?.[1] ?? '').catch(() => undefined);
      }
    });
    await eventually('both are heard again', async () => {
      const heard = await Promise.all(
        client.nodes('master').map((node) => node.pubsub('SHARDCHANNELS', `${KEY}*`) as Promise<string[]>),
      );
      return heard.flat().length === 2;
    });
    await untilQueued(6);
    await held.release();
    await Promise.all(calls);
    expect(order).toEqual([...Array(6).keys()]);
  });

  it('unsubscribes from a lock that was not used for long, and subscribes when a call waits for it again', async () => {
    const [a, b] = [await connected(), await connected()];
    const isHeard = async (): Promise<boolean> => {
      const channels = client.nodes('master').map((node) => node.pubsub('SHARDCHANNELS', `${KEY}*`));
      return (await Promise.all(channels)).flat().length > 0;
    };
    for (const isLast of [false, true]) {
      const held = await a.acquire(request());
      // Without the message that it has the lock, it would look only after a ttl.
      const waiting = b.acquire(request({ waitTime: 5_000 }));
      await untilQueued(1);
      await held.release();
      await (await waiting).release();
      expect(await isHeard()).toBe(true);
      if (isLast) break;
      const others = Array.from({ length: 1_001 }, (_, other) =>
        b.acquire(request({ key: `other:${other}` })),
      );
      for (const lease of await Promise.all(others)) await lease.release();
      await eventually('unsubscribed', async () => !(await isHeard()));
    }
  });

  it('does not unsubscribe from locks that no call waited for', async () => {
    const a = await connected();
    await everyNode((node) => node.config('RESETSTAT'));
    // A long ttl, because a call whose grant expires on a busy machine has to wait again.
    const leases = Array.from({ length: 1_100 }, (_, free) =>
      a.acquire(request({ key: `free:${free}`, ttl: 120_000 })),
    );
    for (const lease of await Promise.all(leases)) await lease.release();
    const stats = await Promise.all(client.nodes('master').map((node) => node.info('commandstats')));
    expect(stats.join()).not.toContain('sunsubscribe');
  });

  it('leaves no connection behind', async () => {
    const a = await connected();
    await (await a.acquire(request())).release();
    await a.close?.();
    await eventually('no connections', async () => {
      const lists = await Promise.all(client.nodes('master').map((node) => node.client('LIST')));
      return !lists.some((list) => String(list).includes('name=nestjs-distributed-lock'));
    });
  });

  async function lineUp(
    from: readonly LockStrategy[],
    length: number,
  ): Promise<{ order: number[]; calls: Promise<void>[] }> {
    const order: number[] = [];
    const calls: Promise<void>[] = [];
    for (let call = 0; call < length; call += 1) {
      const waiting = from[call % from.length]?.acquire(request());
      if (waiting === undefined) throw new Error('There must be strategies.');
      calls.push(
        waiting.then(async (lease) => {
          order.push(call);
          await lease.release();
        }),
      );
      await untilQueued(call + 1);
    }
    return { order, calls };
  }
});
