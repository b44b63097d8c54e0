import { Module } from '@nestjs/common';
import { Test, type TestingModule } from '@nestjs/testing';
import { ClsPluginTransactional } from '@nestjs-cls/transactional';
import { ClsModule } from 'nestjs-cls';
import { LockModule, LockService, type LockTransactionsFactory } from 'nestjs-distributed-lock';
import { clsTransactions } from 'nestjs-distributed-lock/cls';
import { sqlLock } from 'nestjs-distributed-lock/sql';
import { typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource } from 'typeorm';
import { DATA_LAYERS } from '../support/cls/data-layers';
import { eventually } from '../support/eventually';
import { describeOnDatabases, outcome, lockRequest } from '../support/typeorm/lock-bench';
import { contextOf } from '../support/typeorm/lock-data-source';
import { LockDatabase } from '../../libs/lock/src/data-layers/typeorm/session/lock-database';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';

const DAYS_8 = 8 * 86_400_000;

describeOnDatabases('the purge of the lock table', (bench) => {
  const cleanUps: (() => Promise<unknown>)[] = [];
  beforeEach(() => bench.dataSource.query('DELETE FROM distributed_lock'));
  afterEach(async () => {
    for (const cleanUp of cleanUps.splice(0).reverse()) await cleanUp();
  });

  const count = async (condition: string): Promise<number> =>
    (await bench.dataSource.query<unknown[]>(`SELECT id FROM distributed_lock WHERE ${condition}`)).length;
  const addOldRows = (rows: number): Promise<unknown> =>
    bench.dataSource.query(`INSERT INTO distributed_lock (id, name, token, fenced_by, taken_at)
      SELECT md5(concat(seq, '')), 'old', 1, 'lease', 0 FROM ${bench.series(rows)}`);
  const purge = async (): Promise<void> => {
    const database = new LockDatabase(contextOf(bench.dataSource));
    await database.identify();
    await database.purge.run();
  };

  /** @param before - runs between the grant of a lock and its fence, as a pause would. Returns the age of the token. */
  async function start(client: string, before = () => Promise.resolve(0)): Promise<LockService> {
    const layer = client === 'TypeORM' ? undefined : DATA_LAYERS[client as 'Knex'](bench.server.url);
    const plain = layer === undefined ? typeormTransactions() : clsTransactions();
    const transactions: LockTransactionsFactory = (nest) => {
      const built = plain(nest);
      const run = built.run.bind(built);
      cleanUps.push(async () => built.close?.());
      built.run = async (request, work) => {
        const age = await before();
        const fences = request.fences.map(({ key, token }) => ({ key, token: token - age * 1_000 }));
        return run({ ...request, fences }, work);
      };
      return built;
    };
    const database = { provide: 'CLIENT', useValue: layer?.client };
    @Module({ providers: [database], exports: [database] })
    class DatabaseModule {}
    const plugins = layer && [
      new ClsPluginTransactional({ imports: [DatabaseModule], adapter: layer.adapter }),
    ];
    if (layer !== undefined) cleanUps.push(() => layer.close());
    const app: TestingModule = await Test.createTestingModule({
      imports: [
        ClsModule.forRoot({ global: true, plugins }),
        LockModule.forRoot({
          strategy: sqlLock({ url: bench.server.url }),
          transactions,
          defaults: { transaction: true, ttl: 600_000 },
        }),
      ],
      providers: [{ provide: DataSource, useValue: bench.dataSource }],
    }).compile();
    app.useLogger(false);
    cleanUps.push(() => app.close());
    return (await app.init()).get(LockService);
  }

  it.each(['TypeORM', ...Object.keys(DATA_LAYERS)])(
    'runs with fenced transactions alone: %s',
    async (client) => {
      await addOldRows(1_200);
      await bench.dataSource
        .query(`INSERT INTO distributed_lock (id, name, token, fenced_by, taken_at, held_until)
      VALUES ('a', 'kept', 1, 'sequence', 0, ${Date.now() + DAYS_8})`);
      const locks = await start(client);
      const keys = Array.from({ length: 100 }, (_, index) => `order:${index}`);
      await locks.run(keys, () => undefined);
      await eventually('the old rows are gone', async () => (await count("name = 'old'")) === 0);
      expect([await count("name = 'kept'"), await count("name LIKE 'order:%'")]).toEqual([1, 100]);
    },
  );

  it.each(['TypeORM', 'Knex'])('lets in no holder that was suspended across it: %s', async (client) => {
    const [paused, resumed] = [gate(), gate()];
    const stale = await start(client, async () => {
      paused.open();
      await resumed.passed;
      return DAYS_8;
    });
    let hasRun = false;
    const late = outcome(stale.run('account:1', () => void (hasRun = true)));
    await paused.passed;
    // Eight days pass for the database, and none for the holder's clock.
    await bench.dataSource.query('UPDATE distributed_lock_lease SET expires_at = 0');
    await (await start(client)).run('account:1', () => undefined);
    await bench.dataSource.query(`UPDATE distributed_lock SET taken_at = taken_at - ${DAYS_8}`);
    await purge();
    expect(await count('1 = 1')).toBe(0);
    resumed.open();
    expect([await late, hasRun]).toEqual(['LOCK_LOST', false]);
    expect(await count('1 = 1')).toBe(0);
  });

  it('lets in a holder with an old token that still has its lock', async () => {
    const locks = await start('TypeORM', () => Promise.resolve(DAYS_8));
    expect(await locks.run('leader', () => 'written')).toBe('written');
  });

  it('neither waits for the row of a holder nor deletes it', async () => {
    await addOldRows(3);
    const holder = bench.dataSource.createQueryRunner();
    await holder.startTransaction();
    await holder.query("SELECT 1 FROM distributed_lock WHERE id = md5('2') FOR UPDATE");
    await purge();
    await holder.commitTransaction();
    await holder.release();
    expect([await count("id = md5('2')"), await count('1 = 1')]).toEqual([1, 1]);
  });

  it('deletes the row of a tick as soon as its holdAtLeast is over', async () => {
    const strategy = bench.strategy();
    for (const [key, holdAtLeast] of [
      ['@tick:1:job', 1],
      ['@tick:2:job', 600_000],
      ['job', 1],
    ] as const) {
      await (await strategy.acquire(lockRequest(key, { holdAtLeast }))).release();
    }
    await eventually('it is gone', () =>
      purge().then(async () => (await count("name = '@tick:1:job'")) === 0),
    );
    expect(await count('1 = 1')).toBe(2);
  });

  it('runs with the rows of typeormLock', async () => {
    await addOldRows(700);
    const strategy = bench.strategy();
    for (let key = 0; key < 100; key += 1)
      await (await strategy.acquire(lockRequest(`a:${key}`, { holdAtLeast: 1 }))).release();
    await eventually('the old rows are gone', async () => (await count("name = 'old'")) === 0);
  });
});
