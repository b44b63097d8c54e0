// A transactional step asks the store whether an old lock is still held: see `transactions/fences.ts`.
import { randomUUID } from 'node:crypto';
import {
  afterCommit,
  type LockOptions,
  type LockStrategy,
  type LockTransactions,
} from 'nestjs-distributed-lock';
import { allSetupsOn, startApplication, type Application, type Setup } from '../programs/applications';
import { eventually } from '../support/eventually';
import { createStock, quantityOf } from '../support/orms/orm-application';
import { startRedis, type RedisServer } from '../support/servers/redis-server';
import { TcpProxy } from '../support/tcp-proxy';
import { anyPostgres, LockBench, outcome } from '../support/typeorm/lock-bench';

/** Longer than a test may take. */
const LONG = 600_000;

const HOUR_IN_MICROSECONDS = 3_600_000_000;

const bench = new LockBench();
let redis: RedisServer;
let proxy: TcpProxy;
let app: Application;
let key: string;
let runs: number;
let commits: number;
let failedQuestions: number;
/** Whether the store's answers never come after the first failure. */
let fallsSilent: boolean;

beforeAll(async () => {
  redis = await startRedis();
  await bench.open(anyPostgres);
});
beforeEach(async () => {
  [key, runs, failedQuestions, fallsSilent] = [`import:${randomUUID()}`, 0, 0, false];
  commits = 0;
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
    const extend = lease.extend.bind(lease);
    lease.extend = async (duration) => {
      if (fallsSilent && failedQuestions > 0) await new Promise(() => undefined);
      await extend(duration).catch((error: unknown) => {
        failedQuestions += 1;
        throw error;
      });
    };
    return lease;
  };
}

/** Starts an application whose fencing tokens are an hour old. */
async function start(
  client: Setup['client'],
  change: { waitTime?: number; ttl?: number } = {},
): Promise<void> {
  const servers = { database: bench.server.url, redis: `redis://127.0.0.1:${proxy.port}` };
  const long = { waitTime: LONG, ttl: LONG };
  const limits = { lock: long, transaction: { ...long, ...change } };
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

/** Takes the lock, disconnects Redis, and runs the work. */
function inOutage(work: () => Promise<unknown>, options: LockOptions = {}): Promise<string> {
  const disconnected = () => {
    proxy.fallSilent();
    proxy.cut();
    return work().finally(() => proxy.speakAgain());
  };
  return outcome(app.locks.run(key, disconnected, options));
}

const inCall = (work: () => Promise<string>) => app.locks.run(`${key}:outer`, work, { transaction: true });

const untilRefused = () => eventually('the step has asked in vain', () => failedQuestions > 0);

const CLIENTS = allSetupsOn(true)
  .filter(({ strategy }) => strategy === 'redisLock')
  .map(({ client }) => client);

/** Ways to run work in an open transaction, during an outage. */
const OPEN = {
  "the application's": (work: () => Promise<unknown>) => inOutage(() => app.transaction(work)),
  "another call's": (work: () => Promise<unknown>) => inCall(() => inOutage(work)),
};

it.each([
  ...CLIENTS.map((client) => ['a new', client, inOutage] as const),
  ...Object.entries(OPEN).map(([which, around]) => [which, 'TypeORM', around] as const),
])('runs a step in %s transaction when Redis is back: %s', async (_which, client, around) => {
  await start(client);
  const ended = around(step);
  await untilRefused();
  const runsInOutage = runs;
  proxy.speakAgain();
  expect([await ended, runsInOutage, runs, await quantityOf(bench)]).toEqual(['fine', 0, 1, 1]);
  await eventually('afterCommit() has run', () => commits === 1);
});

it('runs no step whose lock was released by force during the outage', async () => {
  await start('TypeORM');
  const operator = await startApplication(app.setup, { database: bench.server.url, redis: redis.url });
  const ended = inOutage(step);
  await untilRefused();
  await operator.locks.forceRelease(key).finally(() => operator.close());
  proxy.speakAgain();
  expect([await ended, runs]).toEqual(['LOCK_LOST', 0]);
});

it.each([
  ['TypeORM', { waitTime: 1_000 }],
  ['TypeORM', { ttl: 8_000 }],
  ['Knex', { waitTime: 1_000 }],
] as const)('gives a step up if Redis stays away: %s with %j', async (client, limit) => {
  await start(client, limit);
  expect([await inOutage(step), runs]).toEqual(['LOCK_UNAVAILABLE', 0]);
});

it.each(['TypeORM', 'Knex'] as const)(
  'gives a step up if a repeated question gets no answer: %s',
  async (client) => {
    await start(client, { waitTime: 1_000 });
    fallsSilent = true;
    expect([await inOutage(step), runs]).toEqual(['LOCK_UNAVAILABLE', 0]);
  },
);

describe.each(Object.entries(OPEN))('in %s transaction', (_which, around) => {
  it.each(CLIENTS.filter((client) => client !== 'TypeORM'))(
    'fails steps without a wait, and stores the fallback: %s',
    async (client) => {
      await start(client);
      const ends: unknown[] = [];
      const ended = await around(async () => {
        while (ends.length < 3) ends.push(await step().catch((error: unknown) => error));
        await app.count();
      });
      expect([ended, failedQuestions, runs, await quantityOf(bench)]).toEqual(['fine', 3, 0, 1]);
      for (const end of ends) {
        expect(end).toHaveProperty('code', 'LOCK_UNAVAILABLE');
        expect(String(end)).toContain("doesn't wait for the store inside an open transaction");
      }
    },
  );

  it('gives a step of TypeORM up if Redis stays away', async () => {
    await start('TypeORM', { waitTime: 1_000 });
    expect([await around(step), runs]).toEqual(['LOCK_UNAVAILABLE', 0]);
  });
});

it.each([
  ['TypeORM', false],
  ['Prisma', true],
] as const)(
  'gives steps up while a fallback still has the lock: %s, silent: %s',
  async (client, isSilent) => {
    await start(client);
    const ends: string[] = [];
    const work = async () => {
      fallsSilent = isSilent;
      ends.push(await outcome(step()));
      fallsSilent = false;
      ends.push(await outcome(step()));
      await app.count();
    };
    expect([await inOutage(work, { ttl: 20_000 }), ...ends]).toEqual([
      'fine',
      'LOCK_UNAVAILABLE',
      'LOCK_UNAVAILABLE',
    ]);
    expect([runs, await quantityOf(bench)]).toEqual([0, 1]);
  },
);

it.each([{ ttl: LONG / 10 }, { holdAtMost: LONG / 10 }])(
  'waits by the ttl of the lock, not of the step: %j',
  async (options) => {
    await start('Knex');
    const ended = inOutage(step, options);
    await untilRefused();
    proxy.speakAgain();
    expect([await ended, runs]).toEqual(['fine', 1]);
  },
);

it('keeps no transaction of a data layer open while a step waits', async () => {
  await start('injected Drizzle');
  const ended = inOutage(step);
  await untilRefused();
  const open =
    "SELECT FROM pg_stat_activity WHERE datname = current_database() AND state = 'idle in transaction'";
  await eventually('none is open', async () => (await bench.dataSource.query<unknown[]>(open)).length === 0);
  proxy.speakAgain();
  expect([await ended, runs]).toEqual(['fine', 1]);
});
