/** `redisLock({ takeAhead: true })`. No lease expires in a test, so a key that becomes free was released. */
import { randomUUID } from 'node:crypto';
import { getEventListeners } from 'node:events';
import { setTimeout as sleep } from 'node:timers/promises';
import { Cluster, Command, Redis } from 'ioredis';
import {
  createLocks,
  LockEvents,
  LockService,
  memoryLock,
  type CreateLocksOptions,
  type LockInstrumentation,
  type LockRequest,
  type Locks,
  type LockStrategy,
} from 'nestjs-distributed-lock';
import { redisLock, type RedisLockSettings } from 'nestjs-distributed-lock/redis';
import { typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { beforeTimer } from '../support/before-timer';
import { eventually } from '../support/eventually';
import { printed } from '../support/printed';
import { Random } from '../support/random';
import { startRedisCluster } from '../support/servers/redis-cluster';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import { sharedPostgres } from '../support/servers/shared-server';
import { TcpProxy } from '../support/tcp-proxy';
import { compileWithDataSource } from '../support/typeorm/application';
import { openDataSource, prepareDatabase } from '../support/typeorm/lock-data-source';

const DEFAULTS = { ttl: 600_000, waitTime: 600_000 };
const GONE = new Error('gone');
const nothing = (): void => undefined;
const keysOf = (count: number): string[] => Array.from({ length: count }, (_, at) => `stock:${100 + at}`);
const CART = keysOf(6);

const apps: Locks[] = [];
let server: RedisServer;
let admin: Redis;
let proxy: TcpProxy;
let prefix: string;
/** Another process, which doesn't take ahead. */
let other: Locks;

beforeAll(async () => {
  server = await startRedis();
  admin = new Redis(server.url);
});

afterAll(async () => {
  admin.disconnect();
  await server.stop();
});

beforeEach(async () => {
  prefix = `${randomUUID()}:`;
  proxy = await TcpProxy.open(server);
  other = await start({ url: server.url, takeAhead: false });
});

afterEach(async () => {
  proxy.speakAgain();
  await Promise.all(apps.splice(0).map((app) => app.close()));
  await proxy.close();
});

interface Setup extends CreateLocksOptions {
  readonly wrap?: (strategy: LockStrategy) => LockStrategy;
}

/** A process behind the proxy. */
async function start(settings: RedisLockSettings = {}, { wrap, ...more }: Setup = {}): Promise<Locks> {
  const factory = redisLock({ url: `redis://127.0.0.1:${proxy.port}`, prefix, takeAhead: true, ...settings });
  const strategy: typeof factory = (nest) => wrap?.(factory(nest)) ?? factory(nest);
  const locks = await createLocks({ strategy, defaults: DEFAULTS, shutdownTimeout: 100, ...more });
  apps.push(locks);
  await locks.run('warm', nothing);
  return locks;
}

async function heldOf(keys: readonly string[]): Promise<string[]> {
  const states = await admin.mget(keys.map((key) => `${prefix}{${key}}`));
  return keys.filter((_, at) => (states[at]?.length ?? 0) > 16);
}

const areFree = (keys: readonly string[]): Promise<void> =>
  eventually('the keys are free', async () => (await heldOf(keys)).length === 0);
const areHeld = (keys: readonly string[]): Promise<void> =>
  eventually('the keys are held', async () => (await heldOf(keys)).length === keys.length);
const hasWaiters = (key: string, count = 1): Promise<void> =>
  eventually(`${key} has waiters`, async () => (await other.inspect(key)).waiters.length === count);
const errorOf = (call: Promise<unknown>): Promise<unknown> => call.then(nothing, (error: unknown) => error);

/** The call's tries have been made then, but have not left the process. */
function atGrantOf(locks: Pick<Locks, 'events'>, key: string, act: () => void): Promise<void> {
  return new Promise((resolve) => {
    const stop = locks.events.on('acquired', (event) => {
      if (event.key !== key) return;
      stop();
      resolve(act());
    });
  });
}

/** Redis gets the commands, and the process gets no answer and no new connection, until the proxy speaks again. */
function loseAnswers(): void {
  proxy.makeStale('silent after delivery');
  proxy.fallSilent();
}

function eventsOf(locks: Locks): string[] {
  const heard: string[] = [];
  for (const name of ['waiting', 'acquired', 'busy', 'unavailable'] as const)
    locks.events.on(name, ({ key }) => heard.push(`${name} ${key}`));
  return heard;
}

const grantsOf = (keys: readonly string[]): string[] =>
  keys.flatMap((key) => [`waiting ${key}`, `acquired ${key}`]);

/** The looks and the requests for keys that Redis gets during some work, as in `look stock:100`. */
async function commandsOf(work: () => Promise<unknown>, redis = admin): Promise<string[]> {
  const monitor = await redis.monitor();
  const commands: string[] = [];
  let isOver = false;
  monitor.on('monitor', (_time, [name, ...args]: string[], source: string) => {
    const key = /\{(stock:\d+)\}/.exec(args.slice(0, 3).join())?.[1];
    const mode = /^.{32}([WT])\d/i.exec(args[4] ?? '')?.[1]?.toUpperCase();
    isOver ||= name === 'echo';
    if (source === 'lua' || key === undefined) return;
    if (name === 'get') commands.push(`look ${key}`);
    else if (mode !== undefined) commands.push(`${mode === 'W' ? 'wait' : 'try'} ${key}`);
  });
  try {
    await work();
    await redis.echo('over');
    await eventually('all commands are seen', () => isOver);
  } finally {
    monitor.disconnect();
  }
  // A command is repeated on a new connection, which a busy machine may cause.
  return commands.filter((each, at) => each.startsWith('look') || commands.indexOf(each) === at);
}

const all = (kind: string, keys: readonly string[]): string[] => keys.map((key) => `${kind} ${key}`);
const ahead = (keys: readonly string[]): string[] => [
  ...all('look', keys),
  `wait ${keys[0]}`,
  ...all('try', keys.slice(1)),
];

/** A stalled machine makes a look or a try time out, and the call then goes one by one. So it has three attempts. */
async function expectCommands(work: () => Promise<unknown>, expected: readonly string[]): Promise<void> {
  let commands = await commandsOf(work);
  for (let attempt = 1; attempt < 3 && commands.join() !== expected.join(); attempt += 1)
    commands = await commandsOf(work);
  expect(commands).toEqual(expected);
}

describe('a call takes ahead', () => {
  it.each([undefined, '', true, 'true', 'ON'])('with takeAhead: %p', async (takeAhead) => {
    const locks = await start({ takeAhead });
    await expectCommands(() => locks.run(keysOf(4), nothing), ahead(keysOf(4)));
  });

  it('65 keys at a time', async () => {
    const [locks, keys] = [await start(), keysOf(70)];
    await expectCommands(
      () => locks.run(keys, nothing),
      [...ahead(keys.slice(0, 65)), ...ahead(keys.slice(65))],
    );
  });

  it('the keys that its process has just released', async () => {
    const locks = await start();
    const twice = () => locks.run(CART, nothing).then(() => locks.run(CART, nothing));
    await expectCommands(twice, [...ahead(CART), ...all('look', CART)]);
  });

  it('again after it has waited for a cart with the same keys', async () => {
    const [locks, held] = [await start(), await other.acquire(CART)];
    const commands = await commandsOf(async () => {
      const cart = locks.run(CART, nothing);
      await hasWaiters(CART[0]);
      await held.release();
      await cart;
    });
    expect(commands).toEqual(expect.arrayContaining(all('try', CART.slice(3))));
  });

  it('up to a key that it borrows from its caller, and behind that', async () => {
    const [locks, keys] = [await start(), keysOf(7)];
    const expected = [...ahead(keys.slice(0, 3)), ...ahead(keys.slice(4))];
    await locks.run(keys[3], () => expectCommands(() => locks.run(keys, nothing), expected));
  });

  it('up to a key of another strategy', async () => {
    const locks = await start({}, { strategies: { local: memoryLock({ resources: ['tray'] }) } });
    const held = await locks.acquire('tray:1');
    const cart = locks.run([...CART, 'tray:1', 'zone:1', 'zone:2'], nothing);
    await eventually('it waits', async () => (await locks.inspect('tray:1')).waiters.length === 1);
    expect(await admin.exists(`${prefix}{tray:1}`, `${prefix}{zone:1}`, `${prefix}{zone:2}`)).toBe(0);
    await held.release();
    await cart;
  });

  it('with the ttl of the call', async () => {
    const locks = await start();
    const { holders } = await locks.run(CART, () => other.inspect(CART[3]), { ttl: '2h' });
    expect(holders[0].remaining).toBeGreaterThan(3_600_000);
  });

  it('with a signal that is a polyfill', async () => {
    const signal = Object.assign(new EventTarget(), { aborted: false }) as AbortSignal;
    expect(await (await start()).run(CART, () => heldOf(CART), { signal })).toEqual(CART);
    await areFree(CART);
  });

  it('and leaves no listener on its signal, and no warning', async () => {
    const [locks, { signal }] = [await start(), new AbortController()];
    const warn = jest.spyOn(process, 'emitWarning');
    await locks.run(keysOf(30), nothing, { signal });
    expect([getEventListeners(signal, 'abort'), warn.mock.calls]).toEqual([[], []]);
    warn.mockRestore();
  });
});

describe('a call goes one by one', () => {
  it.each([false, 'off'])('with takeAhead: %p', async (takeAhead) => {
    const locks = await start({ takeAhead });
    expect(await commandsOf(() => locks.run(CART, nothing))).toEqual(all('wait', CART));
  });

  it('with three keys', async () => {
    const locks = await start();
    expect(await commandsOf(() => locks.run(keysOf(3), nothing))).toEqual(all('wait', keysOf(3)));
  });

  it.each([{ waitTime: 0 }, { holdAtLeast: 10 }, { limit: 2 }, { shared: true }])(
    'with %j',
    async (options) => {
      const locks = await start();
      const kind = options.waitTime === 0 ? 'try' : 'wait';
      expect(await commandsOf(() => locks.run(CART, nothing, options))).toEqual(all(kind, CART));
    },
  );

  const passing = (strategy: LockStrategy): LockStrategy['acquire'] => {
    const acquire = strategy.acquire.bind(strategy);
    return (request: LockRequest) => acquire(request);
  };

  it.each<[string, (strategy: LockStrategy) => LockStrategy]>([
    ['a proxy', (strategy) => new Proxy(strategy, {})],
    [
      'a subclass',
      (strategy) => Object.create(strategy, { close: { value: () => strategy.close?.() } }) as LockStrategy,
    ],
    [
      'a wrapper',
      (strategy) => ({
        traits: strategy.traits,
        acquire: passing(strategy),
        close: async () => strategy.close?.(),
      }),
    ],
    ['a replaced acquire', (strategy) => Object.assign(strategy, { acquire: passing(strategy) })],
  ])('through %s', async (_, wrap) => {
    const locks = await start({}, { wrap });
    expect(await commandsOf(() => locks.run(CART, nothing))).toEqual(all('wait', CART));
  });
});

describe('a call with a busy key', () => {
  it('leaves the later keys alone, and names the busy one', async () => {
    const [locks, held] = [await start(), await other.acquire(CART[3])];
    const heard = eventsOf(locks);
    const cart = errorOf(locks.run(CART, nothing, { waitTime: 3_000 }));
    expect(await cart).toMatchObject({ code: 'LOCK_BUSY', key: CART[3] });
    expect(heard).toEqual([...grantsOf(CART.slice(0, 3)), `waiting ${CART[3]}`, `busy ${CART[3]}`]);
    expect(printed().match(/stock:\d+/)?.[0]).toBe(CART[3]);
    expect(await admin.exists(CART.slice(4).map((key) => `${prefix}{${key}}`))).toBe(0);
    await held.release();
    await areFree(CART);
  });

  it('trusts no look from before its wait', async () => {
    const [locks, held] = [await start(), await other.acquire(CART[0])];
    const commands = await commandsOf(async () => {
      const cart = locks.run(CART, nothing);
      await hasWaiters(CART[0]);
      await held.release();
      await cart;
    });
    expect(commands.filter((each) => each.endsWith(CART[1])).at(-1)).toBe(`wait ${CART[1]}`);
  });

  it('releases the later keys and queues last, if its look was outdated', async () => {
    const [locks, order] = [await start(), [] as string[]];
    const silence = atGrantOf(locks, CART[0], () => proxy.fallSilent());
    const cart = locks.run(CART, () => order.push('cart'));
    await silence;
    const held = await other.acquire(CART[2]);
    const early = (await start({ url: server.url })).run(CART[2], () => order.push('early'));
    await hasWaiters(CART[2]);
    proxy.speakAgain();
    await hasWaiters(CART[2], 2);
    await areFree(CART.slice(3));
    const listed = (await locks.list()).locks.filter(({ waiting }) => waiting > 0);
    expect(listed.map(({ key }) => key)).toEqual([CART[2]]);
    await held.release();
    await Promise.all([cart, early]);
    expect(order).toEqual(['early', 'cart']);
  });

  it.each([
    ['all', 1, 2],
    ['every second', 2, 3],
    ['every tenth', 10, 3],
  ])('looks at each key few times if %s keys are busy', async (_, step, most) => {
    const [locks, keys] = [await start(), keysOf(80)];
    const held = await Promise.all(keys.filter((_, at) => at % step === 0).map((key) => other.acquire(key)));
    const commands = await commandsOf(async () => {
      const cart = locks.run(keys, nothing);
      for (const lease of held) await hasWaiters(lease.key).then(() => lease.release());
      await cart;
    });
    expect(commands.filter((each) => each.startsWith('look')).length).toBeLessThanOrEqual(most * keys.length);
  });
});

describe('a call that pauses between two keys releases its later ones', () => {
  it('for its instrumentation, which may wait for their next holder', async () => {
    const wait: LockInstrumentation['wait'] = async ({ key }, waiting) => {
      if (key === CART[2]) await other.run(CART[4], nothing);
      return waiting();
    };
    const locks = await start({}, { instrumentation: { wait, hold: (_, work) => work() } });
    expect(await locks.run(CART, () => heldOf(CART))).toEqual(CART);
  });

  it('for a parallel call of its transaction, which is asking for the same key', async () => {
    const database = await sharedPostgres();
    const dataSource = await openDataSource(database.url);
    await prepareDatabase(dataSource);
    const strategy = redisLock({ url: server.url, prefix, takeAhead: true });
    const settings = { strategy, transactions: typeormTransactions(), defaults: DEFAULTS };
    const app = await (await compileWithDataSource(dataSource, settings)).init();
    const [locks, events] = [app.get(LockService), app.get(LockEvents)];
    const both = (): Promise<unknown[]> =>
      Promise.all([
        atGrantOf({ events }, CART[0], nothing).then(() => locks.run(CART[3], () => 'one')),
        locks.run(CART, () => heldOf(CART)),
      ]);
    try {
      expect(await locks.run('order:1', both, { transaction: true })).toEqual(['one', CART]);
    } finally {
      await app.close();
      await dataSource.destroy();
      await database.stop();
    }
  });
});

describe('no key stays held', () => {
  it.each([
    ['waiting', 0],
    ['acquired', 0],
    ['waiting', 1],
    ['acquired', 3],
    ['waiting', 5],
  ] as const)('after an abort at the event %s of key %i', async (name, at) => {
    const [locks, controller] = [await start(), new AbortController()];
    locks.events.on(name, ({ key }) => key === CART[at] && controller.abort(GONE));
    expect(await errorOf(locks.run(CART, nothing, { signal: controller.signal }))).toBe(GONE);
    // The same process asks behind the call's commands.
    await locks.run(CART, nothing);
    await areFree(CART);
  });

  it('after an abort while the answers to its tries are missing', async () => {
    let lastWait: Promise<unknown> = Promise.resolve();
    const wait: LockInstrumentation['wait'] = (_, waiting) => (lastWait = waiting());
    const locks = await start({}, { instrumentation: { wait, hold: (_, work) => work() } });
    const controller = new AbortController();
    void atGrantOf(locks, CART[0], loseAnswers);
    const cart = errorOf(locks.run(CART, nothing, { signal: controller.signal }));
    await areHeld(CART);
    controller.abort(GONE);
    // The call itself also waits for the release of its first key.
    expect(await beforeTimer(200, errorOf(lastWait))).toBe(GONE);
    proxy.speakAgain();
    expect(await cart).toBe(GONE);
    await areFree(CART);
  });

  it('after an outage, whose error names the first key without an answer', async () => {
    const locks = await start();
    const heard = eventsOf(locks);
    void atGrantOf(locks, CART[0], loseAnswers);
    const cart = errorOf(locks.run(CART, nothing, { waitTime: 3_000 }));
    await areHeld(CART);
    expect(await cart).toMatchObject({ code: 'LOCK_UNAVAILABLE', key: CART[1] });
    expect(heard).toEqual([...grantsOf([CART[0]]), `waiting ${CART[1]}`, `unavailable ${CART[1]}`]);
    proxy.speakAgain();
    await areFree(CART);
  });

  it.each(['closed', 'reset after delivery', 'silent after delivery'] as const)(
    'after a call that outlasts a connection that is %s',
    async (way) => {
      const locks = await start();
      // First during the look, then during the tries.
      proxy.makeStale(way);
      expect(await locks.run(CART, () => heldOf(CART))).toEqual(CART);
      await areFree(CART);
      void atGrantOf(locks, CART[0], () => proxy.makeStale(way));
      expect(await locks.run(CART, () => heldOf(CART))).toEqual(CART);
      await areFree(CART);
    },
  );

  it('after the shutdown has rejected its tries', async () => {
    let strategy: LockStrategy | undefined;
    const locks = await start({}, { wrap: (made) => (strategy = made) });
    void atGrantOf(locks, CART[0], () => strategy?.rejectWaiters?.());
    expect(await errorOf(locks.run(CART, nothing))).toMatchObject({ code: 'LOCK_SHUTDOWN', key: CART[1] });
    await locks.close();
    await areFree(CART);
  });

  it('after a shutdown during an outage that ends in time', async () => {
    await eventually('the keys are free, unless a stalled machine prolongs the outage', async () => {
      prefix = `${randomUUID()}:`;
      const locks = await start();
      void atGrantOf(locks, CART[0], loseAnswers);
      const cart = errorOf(locks.run(CART, nothing));
      await areHeld(CART);
      const closed = locks.close();
      proxy.speakAgain();
      await Promise.all([closed, cart]);
      return (await heldOf(CART)).length === 0;
    });
  });

  type Wait = <T>(waiting: () => Promise<T>) => Promise<T>;

  describe.each<[string, Wait]>([
    ['refuses', () => Promise.reject(GONE)],
    ['gives up on', (waiting) => Promise.race([waiting(), Promise.reject(GONE)])],
    ['throws after', (waiting) => waiting().then(() => Promise.reject(GONE))],
    ['asks late for', (waiting) => (void sleep(20).then(waiting), Promise.reject(GONE))],
  ])('after an instrumentation %s', (_, fail) => {
    it.each([0, 1, 5])('key %i', async (at) => {
      const seen: string[] = [];
      let isFailing = true;
      const wait: LockInstrumentation['wait'] = ({ key }, waiting) => {
        seen.push(key);
        return isFailing && key === CART[at] ? fail(waiting) : waiting();
      };
      const locks = await start({}, { instrumentation: { wait, hold: (_, work) => work() } });
      expect(await errorOf(locks.run(CART, nothing))).toBe(GONE);
      expect(seen).toEqual(['warm', ...CART.slice(0, at + 1)]);
      await sleep(40);
      isFailing = false;
      await locks.run(CART, nothing);
      await areFree(CART);
    });
  });

  it('after a short wait in an outage, which asks only once', async () => {
    const locks = await start();
    void atGrantOf(locks, CART[0], loseAnswers);
    const refusal = new Promise((resolve) => locks.events.on('unavailable', resolve));
    const cart = errorOf(locks.run(CART, nothing, { waitTime: 900 }));
    // A store has one second for each answer.
    await beforeTimer(1_800, refusal);
    expect(await cart).toMatchObject({ code: 'LOCK_UNAVAILABLE' });
    proxy.speakAgain();
    await areFree(CART);
  });

  it('after Redis has refused one key', async () => {
    const locks = await start();
    await admin.lpush(`${prefix}{${CART[3]}}`, 'no lock');
    expect(await errorOf(locks.run(CART, nothing))).toMatchObject({
      code: 'LOCK_CONFIGURATION',
      key: CART[3],
    });
    await areFree(CART);
  });
});

it('runs no method after a forced release of a key taken ahead', async () => {
  const [locks, work] = [await start(), jest.fn()];
  const held = await other.acquire(CART[5]);
  const cart = errorOf(locks.run(CART, work));
  await hasWaiters(CART[5]);
  await locks.forceRelease(CART[2]);
  await held.release();
  expect(await cart).toMatchObject({ code: 'LOCK_LOST', key: CART[2] });
  expect(work).not.toHaveBeenCalled();
  await areFree(CART);
});

it.each([1, 2, 3])('lets random carts exclude each other, and end (seed %i)', async (seed) => {
  const [processes, keys, inside] = [[await start(), await start(), other], keysOf(40), new Set<string>()];
  const buy = async (locks: Locks, random: Random): Promise<void> => {
    const cart = [...new Set(Array.from({ length: random.between(1, 10) }, () => random.pick(keys)))];
    const controller = new AbortController();
    if (random.oneIn(4)) setTimeout(() => controller.abort(GONE), random.between(0, 4));
    const work = async (): Promise<void> => {
      expect(cart.filter((key) => inside.has(key))).toEqual([]);
      for (const key of cart) inside.add(key);
      await sleep(1);
      for (const key of cart) inside.delete(key);
    };
    expect([undefined, GONE]).toContain(await errorOf(locks.run(cart, work, { signal: controller.signal })));
  };
  const buyers = [...processes, ...processes].map(async (locks, at) => {
    const random = new Random(seed * 10 + at);
    for (let round = 0; round < 40; round += 1) await buy(locks, random);
  });
  await Promise.all(buyers);
  await areFree(keys);
});

it('takes ahead on a Cluster, where a silent node delays only its own keys', async () => {
  const cluster = await startRedisCluster();
  const client = new Cluster([...cluster.nodes], { lazyConnect: true });
  const node = new Redis(cluster.servers[0].url);
  const nodeOf = (key: string): Promise<RedisServer> =>
    cluster.serverOf(new Command('get', [`{${key}}`]).getSlot() ?? 0);
  try {
    const [locks, keys] = [await start({ url: undefined, client, replicas: 0 }), keysOf(30)];
    const second = await start({ url: undefined, client, replicas: 0 });
    const lease = await locks.acquire(keys);
    for (const key of keys) expect(await second.tryAcquire(key)).toBeNull();
    await lease.release();
    await eventually('it tries keys, unless a busy machine delays its look', async () =>
      (await commandsOf(() => locks.run(keys, nothing), node)).some((each) => each.startsWith('try')),
    );

    const nodes = await Promise.all(keys.map(nodeOf));
    const firstSilent = nodes.findIndex((each) => each !== nodes[0]);
    const heard = eventsOf(locks);
    nodes[firstSilent].pause();
    const cart = locks.run(keys, nothing);
    // The connection to a silent node ends after two seconds.
    const isThere = (): boolean => heard.includes(`waiting ${keys[firstSilent]}`);
    await beforeTimer(1_500, eventually('it waits for the silent node', isThere));
    expect(heard).toEqual([...grantsOf(keys.slice(0, firstSilent)), `waiting ${keys[firstSilent]}`]);
    nodes[firstSilent].resume();
    await cart;
    await second.run(keys, nothing);
  } finally {
    await Promise.all(apps.splice(0).map((app) => app.close()));
    client.disconnect();
    node.disconnect();
    await cluster.stop();
  }
});
