// A transactional step asks the store whether an old lock is still held: see `transactions/fence-writer.ts`.
import { randomUUID } from 'node:crypto';
import { afterCommit, type LockStrategy, type LockTransactions } from 'nestjs-distributed-lock';
import { freePort } from '../../demo/databases/free-port';
import { LocalClock } from '../../libs/lock/src/stores/redis/local-clock';
import { allSetupsOn, startApplication, type Application, type Setup } from '../programs/applications';
import { beforeTimer } from '../support/before-timer';
import { eventually } from '../support/eventually';
import { createStock, quantityOf } from '../support/orms/orm-application';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import { TcpProxy } from '../support/tcp-proxy';
import { anyPostgres, LockBench, outcome } from '../support/typeorm/lock-bench';

/** Longer than a test may take. */
const LONG = 600_000;

const HOUR_IN_MICROSECONDS = 3_600_000_000;

const ADVICE = 'call it again';

const bench = new LockBench();
let redis: RedisServer;
let proxy: TcpProxy;
let app: Application;
let key: string;
let runs: number;
let commits: number;
let questions: number;
let skipped = 0;
/** Runs when a step has asked the store, before an answer can come. */
let onQuestion: () => void;

beforeAll(async () => {
  // The second for a reconnection lasts longer than a test, so that no busy machine uses it up.
  jest.spyOn(LocalClock.prototype, 'now').mockImplementation(() => skipped + performance.now() / 200);
  redis = await startRedis();
  await bench.open(anyPostgres);
});
beforeEach(async () => {
  [key, runs, commits, questions] = [`import:${randomUUID()}`, 0, 0, 0];
  onQuestion = () => undefined;
  await createStock(bench);
  proxy = await TcpProxy.open(redis);
});
afterEach(async () => {
  await app.close();
  await proxy.close();
});
afterAll(() => Promise.all([bench.close(), redis.stop()]));

function watchQuestions(strategy: LockStrategy): void {
  const acquire = strategy.acquire.bind(strategy);
  strategy.acquire = async (request) => {
    const lease = await acquire(request);
    if (lease.key === `${key}:outer`) return lease;
    const extend = lease.extend.bind(lease);
    lease.extend = (duration) => {
      questions += 1;
      onQuestion();
      return extend(duration);
    };
    return lease;
  };
}

/** Starts an application whose fencing tokens are an hour old. */
async function start(client: Setup['client']): Promise<void> {
  const servers = { database: bench.server.url, redis: `redis://127.0.0.1:${proxy.port}` };
  const long = { waitTime: LONG, ttl: LONG };
  const limits = { lock: long, transaction: long };
  app = await startApplication({ strategy: 'redisLock', client }, servers, limits, watchQuestions);
  const transactions = app.module.get<LockTransactions>(Symbol.for('nestjs-distributed-lock:transactions'));
  const run = transactions.run.bind(transactions);
  transactions.run = (request, work) => {
    const fences = request.fences.map((fence) => ({ ...fence, token: fence.token - HOUR_IN_MICROSECONDS }));
    return run({ ...request, fences }, work);
  };
}

const step = () =>
  app.locks.run(
    key,
    () => {
      runs += 1;
      afterCommit(() => (commits += 1));
      return app.count();
    },
    { transaction: true },
  );

type Work = () => Promise<unknown>;

const inLock = (work: Work) => outcome(app.locks.run(key, work));

/** The transactions that a step can run in. */
const AROUND = {
  'a new': inLock,
  "the application's": (work: Work) => inLock(() => app.transaction(work)),
  "another call's": (work: Work) =>
    outcome(app.locks.run(`${key}:outer`, () => app.locks.run(key, work), { transaction: true })),
};

const CLIENTS = allSetupsOn(true)
  .filter(({ strategy }) => strategy === 'redisLock')
  .map(({ client }) => client);

async function loseRedis(): Promise<void> {
  proxy.leadTo({ host: '127.0.0.1', port: await freePort() });
  proxy.cut();
}

describe.each(Object.entries(AROUND))('in %s transaction', (_which, around) => {
  it.each(CLIENTS)('runs a step whose connection to Redis breaks: %s', async (client) => {
    await start(client);
    onQuestion = () => proxy.cut();
    expect([await around(step), questions, runs, await quantityOf(bench)]).toEqual(['fine', 1, 1, 1]);
    await eventually('afterCommit() has run', () => commits === 1);
  });

  it.each(CLIENTS)('fails steps at once if Redis is down, and stores a fallback: %s', async (client) => {
    await start(client);
    const ends: unknown[] = [];
    const ended = await around(async () => {
      await loseRedis();
      while (ends.length < 3) ends.push(await step().catch((error: unknown) => error));
      await (around === inLock ? app.transaction(() => app.count()) : app.count());
    });
    expect([ended, questions, runs, await quantityOf(bench)]).toEqual(['fine', 3, 0, 1]);
    for (const end of ends) {
      expect(end).toHaveProperty('code', 'LOCK_UNAVAILABLE');
      expect(String(end)).toContain(ADVICE);
    }
  });

  it.each(['TypeORM', 'Knex'] as const)('can repeat a step until Redis is back: %s', async (client) => {
    await start(client);
    const ended = await around(async () => {
      await loseRedis();
      await expect(step()).rejects.toHaveProperty('code', 'LOCK_UNAVAILABLE');
      proxy.leadTo(redis);
      await eventually('the step runs', async () => (await outcome(step())) === 'fine');
    });
    expect([ended, runs, await quantityOf(bench)]).toEqual(['fine', 1, 1]);
  });

  it.each(['TypeORM', 'Knex'] as const)('runs no step whose lock was taken meanwhile: %s', async (client) => {
    await start(client);
    const operator = await startApplication(app.setup, { database: bench.server.url, redis: redis.url });
    onQuestion = () => {
      proxy.cut();
      proxy.speakAgain();
    };
    let failure: unknown;
    await around(async () => {
      proxy.fallSilent();
      await operator.locks.forceRelease(key);
      failure = await step().catch((error: unknown) => error);
    }).finally(() => operator.close());
    await eventually('the step has failed', () => failure !== undefined);
    expect([failure, questions, runs]).toEqual([expect.objectContaining({ code: 'LOCK_LOST' }), 1, 0]);
    expect(String(failure)).not.toContain(ADVICE);
  });
});

it('runs a step whose address leads to a replica for a moment', async () => {
  await start('TypeORM');
  const replica = await startRedis({ args: ['--replicaof', '127.0.0.1', String(await freePort())] });
  onQuestion = () => {
    proxy.leadTo(replica);
    proxy.cut();
  };
  const { opened } = proxy;
  const ended = inLock(step);
  await eventually('it has left the replica twice', () => proxy.opened > opened + 2);
  proxy.leadTo(redis);
  expect([await ended.finally(() => replica.stop()), runs]).toEqual(['fine', 1]);
});

it('asks about each key of a step', async () => {
  await start('TypeORM');
  await app.locks.run([key, `${key}:2`], () => app.count(), { transaction: true });
  expect(questions).toBe(2);
});

it('runs no step if Redis accepts the new connection, but refuses the question', async () => {
  await start('TypeORM');
  onQuestion = () => proxy.cut();
  const ended = await inLock(async () => {
    await redis.ask('CONFIG', 'SET', 'min-replicas-to-write', '1');
    await step().finally(() => redis.ask('CONFIG', 'SET', 'min-replicas-to-write', '0'));
  });
  expect([ended, runs]).toEqual(['LOCK_UNAVAILABLE', 0]);
});

it("doesn't ask again after Redis was silent for too long", async () => {
  await start('TypeORM');
  await app.locks.run(key, async () => {
    proxy.fallSilent();
    onQuestion = () => setImmediate(() => (skipped += 2_000));
    await expect(step()).rejects.toThrow('Redis was silent');
  });
});

describe('while the new connection is silent', () => {
  async function reconnectInSilence(): Promise<void> {
    const { opened } = proxy;
    proxy.fallSilent();
    proxy.cut();
    await eventually('it reconnects', () => proxy.opened > opened);
  }

  beforeEach(() => start('TypeORM'));

  it('fails steps once a second has passed since the loss', async () => {
    await app.locks.run(key, async () => {
      await reconnectInSilence();
      skipped += 1_000;
      expect([await beforeTimer(4_000, outcome(step())), runs]).toEqual(['LOCK_UNAVAILABLE', 0]);
    });
  });

  it("fails the user's own extend() at once", async () => {
    await app.locks.run(key, async (lease) => {
      await reconnectInSilence();
      expect(await beforeTimer(4_000, outcome(lease.extend(2 * LONG)))).toBe('LOCK_UNAVAILABLE');
    });
  });
});
