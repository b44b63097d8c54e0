/** `holdAtLeast` keeps later calls out, also if a transaction around them keeps the lock. */
import { randomUUID } from 'node:crypto';
import type { LockOptions, LockService } from 'nestjs-distributed-lock';
import { redisLock } from 'nestjs-distributed-lock/redis';
import { typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { eventually } from '../support/eventually';
import { startWithOrm, type OrmApplication } from '../support/orms/orm-application';
import { sharedRedis, type SharedServer } from '../support/servers/shared-server';
import { anyPostgres, LockBench } from '../support/typeorm/lock-bench';

const ONCE = { holdAtLeast: '1h', whenBusy: 'skip', waitTime: 0 } as const;

let bench: LockBench;
let redis: SharedServer;
let app: OrmApplication;
let locks: LockService;
let key: string;
let runs: number;
/** A query in the transaction around the call, so that this transaction keeps the lock. */
let query: () => Promise<unknown>;

beforeAll(async () => {
  [bench, redis] = await Promise.all([LockBench.open(anyPostgres), sharedRedis()]);
  const strategy = redisLock({ url: redis.url, prefix: `${randomUUID()}:` });
  app = await startWithOrm(
    { strategy, transactions: typeormTransactions(), defaults: { transaction: false, waitTime: '1m' } },
    { providers: [{ provide: DataSource, useValue: bench.dataSource }] },
  );
  ({ locks } = app);
});
beforeEach(() => {
  [key, runs, query] = [`mail:${randomUUID()}`, 0, () => Promise.resolve()];
});
afterAll(async () => {
  await app.module.close();
  await Promise.all([bench.close(), redis.stop()]);
});

type Work = () => Promise<unknown>;

const mail = (options: LockOptions = ONCE, keys: string | string[] = key) =>
  locks.run(keys, () => query().then(() => (runs += 1)), options);
const inOrder = (work: Work) => locks.run(`order:${randomUUID()}`, work, { transaction: true });
const thrice = (options?: LockOptions) => async () => {
  for (let call = 0; call < 3; call += 1) await mail(options);
};

async function inRunner(work: Work): Promise<void> {
  const runner = bench.dataSource.createQueryRunner();
  await runner.connect();
  await runner.startTransaction();
  query = () => runner.query('SELECT 1');
  try {
    await work();
    await runner.commitTransaction();
  } finally {
    await runner.release();
  }
}

it.each<[string, (work: Work) => Promise<unknown>]>([
  ['a transactional call', inOrder],
  ['a transaction of the application', (work) => bench.dataSource.transaction(work)],
  ["a query runner's transaction", inRunner],
])('runs one of three calls in %s', async (_title, around) => {
  await around(thrice());
  expect(runs).toBe(1);
});

describe('in a transactional call', () => {
  it.each<[number, string, LockOptions]>([
    [1, 'transactions of their own', { ...ONCE, transaction: true }],
    [1, 'a waitTime that ends before the holdAtLeast', { ...ONCE, waitTime: 100 }],
    [3, 'a waitTime that outlasts the holdAtLeast', { ...ONCE, waitTime: '2h' }],
    [2, 'limit: 2', { ...ONCE, limit: 2 }],
    [3, 'no holdAtLeast', { ...ONCE, holdAtLeast: 0 }],
  ])('runs %d of three calls with %s', async (count, _title, options) => {
    await inOrder(thrice(options));
    expect(runs).toBe(count);
  });

  it('runs one of several parallel calls whose waitTime ends before the holdAtLeast', async () => {
    await inOrder(() => Promise.all([1, 2, 3].map(() => mail({ ...ONCE, waitTime: 20_000 }))));
    expect(runs).toBe(1);
  });

  it('runs a call again when the holdAtLeast is over', async () => {
    const again = () => mail({ ...ONCE, holdAtLeast: 50 }).then(() => runs === 2);
    await inOrder(() => eventually('the second call runs', again));
    expect(runs).toBe(2);
  });

  it('runs each call whose caller holds the key', async () => {
    await inOrder(() => locks.run(key, thrice()).then(() => mail()));
    expect(runs).toBe(4);
  });

  it("doesn't count a call that has missed its other key", async () => {
    const busy = await locks.acquire(`${key}:busy`);
    await inOrder(() => mail(ONCE, [key, busy.key]).then(() => mail())).finally(() => busy.release());
    expect(runs).toBe(1);
  });
});
