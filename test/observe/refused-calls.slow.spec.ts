import type { TestingModule } from '@nestjs/testing';
import { createLocks, LockService, type LockOptions, type Locks } from 'nestjs-distributed-lock';
import { quorumLock } from 'nestjs-distributed-lock/quorum';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { eventually } from '../support/eventually';
import { Masters } from '../support/masters';
import { compileWithDataSource } from '../support/typeorm/application';
import { describeOnDatabases } from '../support/typeorm/lock-bench';

const LONG = { ttl: 3_600_000, waitTime: 3_600_000 };
const realNow = performance.now.bind(performance);
const opened: (Locks | TestingModule)[] = [];
let passed: number;

beforeEach(() => {
  passed = 0;
  jest.spyOn(performance, 'now').mockImplementation(() => realNow() + passed);
});
afterEach(async () => {
  await Promise.all(opened.splice(0).map((each) => each.close()));
  jest.restoreAllMocks();
});

/** Has a call refused every ten seconds. */
async function refuse(
  times: number,
  locks: LockService,
  key: string,
  options: LockOptions = {},
): Promise<void> {
  for (let time = 0; time < times; time += 1) {
    const call = locks.run(key, () => 'served', { waitTime: 20, whenBusy: () => undefined, ...options });
    expect(await call).toBeUndefined();
    passed += 10_000;
  }
}

/** The lock as it is listed while a new call waits for it. */
async function listed(locks: LockService, key: string) {
  const leave = new AbortController();
  const waiting = locks.run(key, () => undefined, { ...LONG, signal: leave.signal }).catch(() => undefined);
  const look = async () => (await locks.list({ search: key })).locks.at(0);
  let lock = await look();
  await eventually('it has a holder', async () => Boolean((lock = await look())?.holders.length));
  leave.abort();
  await waiting;
  return lock;
}

describe('a lock of quorumLock that another server holds', () => {
  let masters: Masters;
  let here: Locks;
  let there: Locks;

  beforeAll(async () => (masters = await Masters.start(3)));
  afterAll(() => masters.stop());
  beforeEach(async () => {
    const strategy = quorumLock({ nodes: masters.urls, nodeTimeout: '30s' });
    const open = () => createLocks({ strategy, shutdownTimeout: 0 });
    opened.push((here = await open()), (there = await open()));
  });

  it('is stuck once calls have been refused for 30 seconds, and has no age', async () => {
    await there.acquire('import', LONG);
    await refuse(1, here, 'import');
    expect((await listed(here, 'import'))?.trouble).toBeUndefined();
    await refuse(3, here, 'import');
    expect(await listed(here, 'import')).toMatchObject({ trouble: 'stuck', holders: [{ held: undefined }] });
  });

  it('is stuck although an earlier call with a similar key would have skipped its work', async () => {
    await here.run('user:1', () => undefined, { ...LONG, whenBusy: 'skip' });
    await there.acquire('user:2', LONG);
    await refuse(4, here, 'user:2');
    expect((await listed(here, 'user:2'))?.trouble).toBe('stuck');
  });

  it('is not stuck while a call is served now and then', async () => {
    const lease = await there.acquire('stock', LONG);
    await refuse(4, here, 'stock');
    await lease.release();
    await here.run('stock', () => undefined, LONG);
    await there.acquire('stock', LONG);
    await refuse(1, here, 'stock');
    expect((await listed(here, 'stock'))?.trouble).toBeUndefined();
  });

  it('is not stuck when it is taken again long after one refusal', async () => {
    const lease = await there.acquire('order', LONG);
    await refuse(1, here, 'order');
    await lease.release();
    passed += 25_000;
    await there.acquire('order', LONG);
    expect(await listed(here, 'order')).toMatchObject({ key: 'order', trouble: undefined });
  });

  it('is not stuck because of refusals before a quiet minute', async () => {
    await there.acquire('report', LONG);
    await refuse(4, here, 'report');
    passed += 60_000;
    expect((await listed(here, 'report'))?.trouble).toBeUndefined();
    await refuse(1, here, 'report');
    expect((await listed(here, 'report'))?.trouble).toBeUndefined();
  });

  it.each<[string, LockOptions]>([
    ['job', { whenBusy: 'skip' }],
    ['holdAtLeast', { holdAtLeast: 600_000 }],
  ])('is not stuck because of the refusals of a %s', async (key, options) => {
    await there.acquire(key, LONG);
    await refuse(4, here, key, options);
    expect((await listed(here, key))?.trouble).toBeUndefined();
  });
});

describeOnDatabases('a lock that another server holds', (bench) => {
  it.each([
    ['typeormLock', () => typeormLock({ connectTimeout: '10m' })],
    ['sqlLock', () => sqlLock({ url: bench.server.url })],
  ])('is stuck after 30 seconds of refusals, unless %s knows that it is new', async (key, strategy) => {
    const open = async (): Promise<LockService> => {
      const settings = { strategy: strategy(), shutdownTimeout: 0 };
      const app = await compileWithDataSource(await bench.openDataSource(), settings);
      opened.push(await app.init());
      return app.get(LockService);
    };
    const [here, there] = [await open(), await open()];
    const lease = await there.acquire(key, LONG);
    await refuse(4, here, key);
    const lock = await listed(here, key);
    await lease.release();
    // The database's clock has not moved.
    const knowsAge = key === 'sqlLock' || bench.server.url.startsWith('postgres');
    expect([lock?.holders[0]?.held !== undefined, lock?.trouble]).toEqual([
      knowsAge,
      knowsAge ? undefined : 'stuck',
    ]);
  });
});
