import { randomUUID } from 'node:crypto';
import { setTimeout as sleep } from 'node:timers/promises';
import { Logger } from '@nestjs/common';
import { Test } from '@nestjs/testing';
import { knex, type Knex } from 'knex';
import { LockModule, LockService, memoryLock, type LockModuleOptions } from 'nestjs-distributed-lock';
import { typeormLock } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { CREATE_ENTRIES, startApplication, type Setup } from '../programs/applications';
import { eventually } from '../support/eventually';
import { notRun } from '../support/not-run';
import { sharedRedis, type SharedServer } from '../support/servers/shared-server';
import { describeOnDatabases, outcome } from '../support/typeorm/lock-bench';

let redis: SharedServer;
beforeAll(async () => (redis = await sharedRedis()));
afterAll(() => redis.stop());

const times = <T>(length: number, work: (index: number) => Promise<T>) =>
  Promise.all(Array.from({ length }, (_, index) => work(index)));

describeOnDatabases('a wait for a lock', (bench, isPostgres) => {
  const closers: (() => Promise<unknown>)[] = [];
  let warnings: string[];

  beforeAll(async () => {
    for (const sql of CREATE_ENTRIES) await bench.dataSource.query(sql);
  });
  beforeEach(() => {
    warnings = [];
    jest.spyOn(Logger.prototype, 'warn').mockImplementation((warning) => void warnings.push(String(warning)));
  });
  afterEach(async () => {
    for (const close of closers.splice(0)) await close();
    jest.restoreAllMocks();
  });

  async function startTypeorm(poolSize: number, options: LockModuleOptions = {}) {
    const dataSource = await bench.openDataSource({ poolSize });
    const providers = [{ provide: DataSource, useValue: dataSource }];
    const app = await (
      await Test.createTestingModule({
        imports: [LockModule.forRoot({ strategy: memoryLock(), ...options })],
        providers,
      }).compile()
    ).init();
    closers.push(() => app.close());
    return { dataSource, locks: app.get(LockService) };
  }

  async function startClient(client: Setup['client'], waitTime: number) {
    const servers = { database: bench.server.url, redis: redis.url };
    const app = await startApplication({ strategy: 'redisLock', client }, servers, { lock: { waitTime } });
    closers.push(() => app.close());
    return app;
  }

  /** Runs each work in a transaction, once all transactions have begun. Resolves to the errors. */
  async function together(
    count: number,
    transaction: (work: () => Promise<unknown>) => Promise<unknown>,
    work: () => Promise<unknown>,
  ) {
    const all = gate();
    let begun = 0;
    const inside = () => ((begun += 1) === count && all.open(), all.passed.then(work));
    return (
      await times(count, () =>
        transaction(inside).then(
          () => [],
          (error: Error) => [error.message],
        ),
      )
    ).flat();
  }

  it('names the pool if waiters in their own transactions have filled it', async () => {
    const { dataSource, locks } = await startTypeorm(4);
    const call = () => locks.run('stock:1', () => dataSource.query('SELECT 1'), { waitTime: 1_000 });
    const [first] = await together(4, (work) => dataSource.transaction(work), call);
    expect(first).toMatch(
      /all 4 connections of the pool.*Take the lock before the transaction, or enlarge the pool/,
    );
    expect(first).not.toContain('raise waitTime');
    expect(first).toContain('may be a deadlock');
  });

  it('names the pool of Knex, too', async () => {
    const app = await startClient('Knex', 1_000);
    const client = app.module.get<Knex>('CLIENT', { strict: false });
    const call = () => app.locks.run('stock:1', async () => void (await client.raw('SELECT 1')));
    expect((await together(10, (work) => app.transaction(work), call))[0]).toContain(
      'all 10 connections of the pool',
    );
  });

  it('does not blame a pool that has room', async () => {
    const { dataSource, locks } = await startTypeorm(10);
    await using held = await locks.acquire('stock:1');
    const call = () => locks.run(held.key, () => undefined, { waitTime: 50 });
    const [first] = await together(3, (work) => dataSource.transaction(work), call);
    expect(first).toContain('raise waitTime');
  });

  describe.each(['in its own transaction', 'alone', 'inside another lock'] as const)(
    'for a new key whose first holder, %s, rolls back',
    (first) => {
      it.each(['in their own transactions', 'inside other locks'] as const)(
        'gives the lock to all waiters %s',
        async (others) => {
          const { dataSource, locks } = await startTypeorm(16, {
            strategy: typeormLock(),
            defaults: { waitTime: 60_000 },
          });
          const key = `order:${randomUUID()}`;
          const around = (place: string, work: () => Promise<unknown>) => {
            if (place === 'alone') return work();
            return place.startsWith('inside')
              ? locks.run(`cart:${randomUUID()}`, work)
              : dataSource.transaction(work);
          };
          const [held, awaited] = [gate(), gate()];
          const fail = () => Promise.reject(new Error('no'));
          const holder = outcome(
            around(first, () => locks.run(key, () => (held.open(), awaited.passed.then(fail)))),
          );
          await held.passed;
          const waiters = times(4, () => outcome(around(others, () => locks.run(key, fail))));
          await eventually(
            'all wait in the database',
            async () => (await locks.inspect(key)).waiters.length === 4,
          ).finally(() => awaited.open());
          expect([await holder, ...(await waiters)]).toEqual(Array(5).fill('no'));
        },
      );
    },
  );

  it('for a new key ends as busy in time, and leaves the transaction usable', async () => {
    const { dataSource, locks } = await startTypeorm(16, { strategy: typeormLock() });
    const key = `order:${randomUUID()}`;
    const lease = await locks.acquire(key);
    const tryIn = (waitTime: number) =>
      dataSource.transaction(async (manager) => [
        await outcome(locks.run(key, () => 1, { waitTime })),
        await outcome(manager.query('SELECT 1')),
      ]);
    expect(await Promise.all([0, 300, 300, 300].map(tryIn))).toEqual(Array(4).fill(['LOCK_BUSY', 'fine']));
    await lease.release();
    expect(await tryIn(10_000)).toEqual(['fine', 'fine']);
  });

  it("logs that a second client's query may wait for a row of its own caller", async () => {
    const app = await startClient('Knex', 1_000);
    const second = knex((app.module.get<Knex>('CLIENT', { strict: false }).client as Knex.Client).config);
    closers.push(() => second.destroy());
    const insert = `INSERT INTO notes VALUES ('${randomUUID()}', 1)`;
    const logged = gate();
    let outside: Promise<unknown> | undefined;
    const hang = async () => {
      await app.query(insert);
      await Promise.race([(outside = outcome(Promise.resolve(second.raw(insert)))), logged.passed]);
    };
    const holder = app.locks.run('stock:1', hang, { transaction: true });
    try {
      await eventually('the holder is named', () =>
        warnings.some((each) => /holds stock:1.*row which its own caller.*outsideLocks/.test(each)),
      );
    } finally {
      logged.open();
      await Promise.all([holder, outside]);
    }
  });

  it('lets Prisma wait for a connection longer than its own 2 seconds', async () => {
    if (!isPostgres) notRun('Applies to PostgreSQL only.');
    const app = await startClient('Prisma', 60_000);
    const [full, free] = [gate(), gate()];
    let begun = 0;
    const filling = times(10, () => app.transaction(() => ((begun += 1) === 10 && full.open(), free.passed)));
    await full.passed;
    const call = outcome(app.locks.run('stock:1', () => app.query('SELECT 1'), { transaction: true }));
    await Promise.race([call, sleep(2_500)]).finally(() => free.open());
    await filling;
    expect(await call).toBe('fine');
  });
});
