import { type DataSource, EntitySchema } from 'typeorm';
import { eventually } from '../../support/eventually';
import { describeOnDatabases, type LockBench, outcome, lockRequest } from '../../support/typeorm/lock-bench';
import { contextOf } from '../../support/typeorm/lock-data-source';
import { Stock } from '../../support/typeorm/stock.entity';
import type { StrategyLease } from '../../../libs/lock/src/contracts/lock-strategy';
import { InstallDistributedLock1798156800000 } from '../../../libs/lock/src/entries/typeorm';
import { LockDatabase } from '../../../libs/lock/src/data-layers/typeorm/session/lock-database';
import { notRun } from '../../support/not-run';

/** An hour less is what the session reads from then on, of a pool that has one connection. */
const CLOCK_SET_BACK: Readonly<Record<string, readonly string[]>> = {
  PostgreSQL: [
    'ALTER FUNCTION distributed_lock_grant RESET search_path',
    'CREATE SCHEMA an_hour_ago',
    ...['clock_timestamp', 'statement_timestamp'].map(
      (clock) =>
        `CREATE FUNCTION an_hour_ago.${clock}() RETURNS timestamptz LANGUAGE sql AS $$ SELECT pg_catalog.${clock}() - interval '1 hour' $$`,
    ),
    'SET search_path = an_hour_ago, pg_catalog, public',
  ],
  MariaDB: ['SET timestamp = unix_timestamp() - 3600'],
};

const NO_TIME_OF_DAY = [
  ...(['hrtime', 'nextTick', 'performance', 'queueMicrotask', 'setImmediate', 'clearImmediate'] as const),
  ...(['setInterval', 'clearInterval', 'setTimeout', 'clearTimeout'] as const),
];

const resources = { stock: Stock };

const Place = new EntitySchema<{ readonly code: string }>({
  name: 'place',
  columns: { code: { type: 'varchar', length: 64, primary: true } },
});

describeOnDatabases('typeormLock', (bench, isPostgres) => {
  beforeEach(async () => {
    await bench.dataSource.getRepository(Stock).save([
      { id: 1, sku: 'chair', quantity: 10 },
      { id: 2, sku: 'table', quantity: 10 },
    ]);
  });

  afterEach(async () => {
    jest.useRealTimers();
  });

  describe('a lock of the lock table', () => {
    it('excludes others until the release, and gives each holder a higher token', async () => {
      const strategy = bench.strategy();
      const first = await strategy.acquire(lockRequest('report'));
      expect(await outcome(strategy.acquire(lockRequest('report', { waitTime: 0 })))).toBe('LOCK_BUSY');
      const next = strategy.acquire(lockRequest('report'));
      await first.release();
      const second = await next;
      expect(second.token).toBeGreaterThan(first.token ?? Infinity);
      await second.release();
    });

    it('excludes calls of other processes', async () => {
      const here = bench.strategy();
      const there = bench.strategy({}, await bench.openDataSource());
      const lease = await here.acquire(lockRequest('shared'));
      expect(await outcome(there.acquire(lockRequest('shared', { waitTime: 0 })))).toBe('LOCK_BUSY');
      await lease.release();
      expect(await outcome(releaseOf(there.acquire(lockRequest('shared', { waitTime: 0 }))))).toBe('fine');
    });

    it('grants in the order of arrival when the third of five waiters gives up', async () => {
      const strategy = bench.strategy();
      const holder = await strategy.acquire(lockRequest('line'));
      const granted: number[] = [];
      const waiters = [1, 2, 3, 4, 5].map((place) =>
        strategy
          .acquire(lockRequest('line', place === 3 ? { waitTime: 500 } : {}))
          .then(async (lease) => {
            granted.push(place);
            await lease.release();
          })
          .catch((error: { code: string }) => error.code),
      );
      expect(await waiters[2]).toBe('LOCK_BUSY');
      await holder.release();
      await Promise.all(waiters);
      expect(granted).toEqual([1, 2, 4, 5]);
    });

    it('gives a higher token after a rollback as well', async () => {
      const strategy = bench.strategy();
      const tokens: (number | undefined)[] = [];
      for (let holder = 0; holder < 4; holder += 1) {
        const lease = await strategy.acquire(lockRequest('tokens'));
        tokens.push(lease.token);
        if (holder === 1) await lease.transaction?.commit();
        await lease.release();
      }
      expect(new Set(tokens).size).toBe(4);
      expect(tokens).toEqual([...tokens].sort((one, other) => Number(one) - Number(other)));
    });
  });

  it('waits longer than the statement limit of the connection, and restores that', async () => {
    const sql = "SELECT current_setting('statement_timeout') AS longest";
    if (!isPostgres) notRun('Applies to PostgreSQL only.'); // MariaDB replaces its limit for the one statement that waits.
    const dataSource = await bench.openDataSource({ more: { extra: { statement_timeout: 700 } } });
    const strategy = bench.strategy({}, dataSource);
    const holder = await bench.strategy().acquire(lockRequest('patient'));
    const waiting = strategy.acquire(lockRequest('patient'));
    expect(await outcome(bench.strategy().acquire(lockRequest('patient', { waitTime: 1_500 })))).toBe(
      'LOCK_BUSY',
    );
    await holder.release();
    const lease = await waiting;
    expect(await lease.transaction?.run(() => dataSource.query(sql))).toEqual([{ longest: '700ms' }]);
    await lease.release();
  });

  describe('a database whose clock is set back by an hour', () => {
    it('keeps exclusion and rising tokens', async () => {
      const dataSource = await bench.openDataSource({ poolSize: 1 });
      const [before, after] = [bench.strategy(), bench.strategy({}, dataSource)];
      const first = await before.acquire(lockRequest('set-back'));
      await first.transaction?.commit();
      await first.release();
      for (const statement of CLOCK_SET_BACK[isPostgres ? 'PostgreSQL' : 'MariaDB'] ?? [])
        await dataSource.query(statement);
      const second = await after.acquire(lockRequest('set-back'));
      expect(await outcome(before.acquire(lockRequest('set-back', { waitTime: 0 })))).toBe('LOCK_BUSY');
      await second.transaction?.commit();
      await second.release();
      const third = await after.acquire(lockRequest('set-back'));
      await third.release();
      expect(second.token).toBeGreaterThan(first.token ?? Infinity);
      // By the real clock it were as many microseconds as have passed.
      expect(Number(second.token) - Number(first.token)).toBeLessThan(1_010);
      expect(third.token).toBeGreaterThan(second.token ?? Infinity);
    });
  });

  describe('the row of an entity', () => {
    it('is locked by its primary key, and what the method writes is committed', async () => {
      const stocks = bench.dataSource.getRepository(Stock);
      const lease = await bench.strategy({ resources }).acquire(lockRequest('stock:1'));
      await lease.transaction?.run(async () => {
        const stock = await stocks.findOneByOrFail({ id: 1 });
        stock.quantity -= 1;
        await stocks.save(stock);
        expect(await quantityOutside(1)).toBe(10);
      });
      await lease.transaction?.commit();
      await lease.release();
      expect(await quantityOutside(1)).toBe(9);
    });

    it('is locked against plain statements', async () => {
      const lease = await bench.strategy({ resources }).acquire(lockRequest('stock:1'));
      const runner = bench.dataSource.createQueryRunner();
      const nowait = 'FOR UPDATE NOWAIT';
      await runner.query('BEGIN');
      await expect(runner.query(`SELECT * FROM stock WHERE id = 1 ${nowait}`)).rejects.toThrow();
      await runner.query('ROLLBACK');
      await runner.query('BEGIN');
      expect(await runner.query(`SELECT id FROM stock WHERE id = 2 ${nowait}`)).toHaveLength(1);
      await runner.query('ROLLBACK');
      await runner.release();
      await lease.release();
    });

    it('is found by an escaped text in the key', async () => {
      const dataSource = await bench.openDataSource({ more: { entities: [Place], synchronize: true } });
      await dataSource.getRepository(Place).insert([{ code: 'a:b%c' }, { code: 'd' }]);
      const strategy = bench.strategy({ resources: { place: Place } }, dataSource);
      const lease = await strategy.acquire(lockRequest('place:a%3Ab%25c'));
      expect(await lease.transaction?.run(() => dataSource.getRepository(Place).count())).toBe(2);
      expect(await outcome(releaseOf(strategy.acquire(lockRequest('place:d', { waitTime: 0 }))))).toBe(
        'fine',
      );
      await lease.release();
    });

    it('is one lock, however the number is written', async () => {
      const strategy = bench.strategy({ resources });
      const lease = await strategy.acquire(lockRequest('stock:1'));
      expect(await outcome(strategy.acquire(lockRequest('stock:001', { waitTime: 0 })))).toBe('LOCK_BUSY');
      await lease.release();
    });

    it.each([
      ...['stock:abc', 'stock:1abc', 'stock:1.5'].map((key) => [key, 'LOCK_TARGET_NOT_FOUND']),
      ...['stock:', 'stock', 'stock:1:2'].map((key) => [key, 'LOCK_KEY']),
    ])('refuses %s before the database sees it', async (key, code) => {
      const strategy = bench.strategy({ resources });
      await expect(strategy.acquire(lockRequest(key))).rejects.toMatchObject({ code, key });
    });

    it('throws when there is no such row, and keeps no connection', async () => {
      const dataSource = await bench.openDataSource({ poolSize: 1 });
      const strategy = bench.strategy({ resources }, dataSource);
      await expect(strategy.acquire(lockRequest('stock:404'))).rejects.toMatchObject({
        code: 'LOCK_TARGET_NOT_FOUND',
        key: 'stock:404',
      });
      expect(await dataSource.getRepository(Stock).countBy({ id: 1 })).toBe(1);
    });

    it('has rising tokens', async () => {
      const strategy = bench.strategy({ resources });
      const first = await strategy.acquire(lockRequest('stock:1'));
      await first.release();
      const second = await strategy.acquire(lockRequest('stock:1'));
      await second.release();
      expect(second.token).toBeGreaterThan(first.token ?? Infinity);
    });

    it('shows after the wait what the last holder committed', async () => {
      const strategy = bench.strategy({ resources });
      const buy = async (): Promise<void> => {
        const lease = await strategy.acquire(lockRequest('stock:1'));
        await lease.transaction?.run(() => takeOne(bench));
        await lease.transaction?.commit();
        await lease.release();
      };
      await Promise.all(Array.from({ length: 10 }, buy));
      expect(await quantityOutside(1)).toBe(0);
    });

    it('is found after its holder deleted and inserted it again', async () => {
      const stocks = bench.dataSource.getRepository(Stock);
      const strategy = bench.strategy({ resources });
      const holder = await strategy.acquire(lockRequest('stock:1'));
      const next = strategy.acquire(lockRequest('stock:1'));
      await holder.transaction?.run(async () => {
        await stocks.delete({ id: 1 });
        await stocks.insert({ id: 1, sku: 'chair', quantity: 3 });
      });
      await holder.transaction?.commit();
      await holder.release();
      const lease = await next;
      expect(await lease.transaction?.run(() => stocks.findOneBy({ id: 1 }))).toMatchObject({ quantity: 3 });
      await lease.release();
    });

    it('lets others insert rows that refer to it, on PostgreSQL', async () => {
      if (!isPostgres) notRun('Applies to PostgreSQL only.');
      const lease = await bench.strategy({ resources }).acquire(lockRequest('stock:1'));
      const runner = bench.dataSource.createQueryRunner();
      await runner.query('BEGIN');
      await runner.query(
        "SET LOCAL lock_timeout = '100ms'; INSERT INTO stock_order (buyer, \"stockId\") VALUES ('x', 1)",
      );
      await runner.query('ROLLBACK');
      await runner.release();
      await lease.release();
    });
  });

  describe('holdAtLeast', () => {
    it('excludes others until it ends, while waiters use no connection', async () => {
      const dataSource = await bench.openDataSource({ poolSize: 1 });
      const strategy = bench.strategy({}, dataSource);
      const takenAt = performance.now();
      const lease = await strategy.acquire(lockRequest('job', { holdAtLeast: 600 }));
      await lease.release();
      const next = strategy.acquire(lockRequest('job'));
      // The pool has one connection, so this would hang if a waiter used it.
      for (let look = 0; look < 5; look += 1) await dataSource.query('SELECT 1');
      const second = await next;
      expect(performance.now() - takenAt).toBeGreaterThanOrEqual(595);
      expect(second.token).toBeGreaterThan(lease.token ?? Infinity);
      await second.release();
    });

    it.each([
      ['holder', 1],
      ['holder', -1],
      ['next', 1],
      ['next', -1],
    ])('lasts as long when the clock of the %s is wrong by %i h', async (who, hours) => {
      const [holder, next] = [bench.strategy(), bench.strategy({}, await bench.openDataSource())];
      const name = `wrong-clock-${who}-${hours}`;
      if (who === 'holder') setClock(hours);
      const takenAt = performance.now();
      await (await holder.acquire(lockRequest(name, { holdAtLeast: 600 }))).release();
      setClock(who === 'next' ? hours : 0);
      const lease = await next.acquire(lockRequest(name));
      expect(performance.now() - takenAt).toBeGreaterThanOrEqual(595);
      await lease.release();
    });

    it('outlasts a holder that dies, or rolls back', async () => {
      const dataSource = await bench.openDataSource();
      const strategy = bench.strategy({}, dataSource);
      const lease = await strategy.acquire(lockRequest('dead', { holdAtLeast: 60_000 }));
      await dataSource.destroy();
      await outcome(lease.release());
      const other = bench.strategy();
      expect(await outcome(other.acquire(lockRequest('dead', { waitTime: 500 })))).toBe('LOCK_BUSY');
      expect(await other.forceRelease?.('dead')).toBe(true);
      expect(await outcome(releaseOf(other.acquire(lockRequest('dead', { waitTime: 0 }))))).toBe('fine');
    });

    it('lets the holder itself hold longer', async () => {
      const strategy = bench.strategy();
      const lease = await strategy.acquire(lockRequest('longer', { holdAtLeast: 50 }));
      expect(await outcome(strategy.acquire(lockRequest('longer', { waitTime: 100 })))).toBe('LOCK_BUSY');
      await lease.release();
      expect(await outcome(releaseOf(strategy.acquire(lockRequest('longer', { waitTime: 0 }))))).toBe('fine');
    });

    it('grants one of several calls at the same moment', async () => {
      const strategies = await Promise.all(
        [1, 2, 3].map(async () =>
          bench.strategy({ connectTimeout: 30_000 }, await bench.openDataSource({ poolSize: 4 })),
        ),
      );
      const outcomes = await Promise.all(
        strategies.flatMap((strategy) =>
          [1, 2].map(() =>
            outcome(releaseOf(strategy.acquire(lockRequest('tick', { waitTime: 0, holdAtLeast: 60_000 })))),
          ),
        ),
      );
      expect(outcomes.sort()).toEqual([...Array<string>(5).fill('LOCK_BUSY'), 'fine']);
      await strategies[0]?.forceRelease?.('tick');
    });

    it('is over in time for others after a nested call found it', async () => {
      const strategy = bench.strategy();
      const other = bench.strategy({}, await bench.openDataSource());
      await releaseOf(strategy.acquire(lockRequest('found', { holdAtLeast: 3_000 })));
      const around = await strategy.acquire(lockRequest('around'));
      await around.transaction?.run(async () => {
        expect(await outcome(strategy.acquire(lockRequest('found', { waitTime: 0 })))).toBe('LOCK_BUSY');
      });
      expect(await outcome(releaseOf(other.acquire(lockRequest('found'))))).toBe('fine');
      await around.release();
    });

    it('ends for waiters with a forced release', async () => {
      const strategy = bench.strategy();
      await releaseOf(strategy.acquire(lockRequest('forced', { holdAtLeast: 60_000 })));
      expect(await outcome(strategy.acquire(lockRequest('forced', { waitTime: 0 })))).toBe('LOCK_BUSY');
      const waiting = outcome(releaseOf(strategy.acquire(lockRequest('forced', { waitTime: 20_000 }))));
      // A later call has heard how long the lock is kept, so the waiter has, too.
      expect(await outcome(bench.strategy().acquire(lockRequest('forced', { waitTime: 500 })))).toBe(
        'LOCK_BUSY',
      );
      await strategy.forceRelease?.('forced');
      expect(await waiting).toBe('fine');
    });

    it('fails as busy when a nested call keeps the lock until its transaction ends', async () => {
      const strategy = bench.strategy();
      const waiters = (count: number): Promise<void> =>
        eventually(
          `${count} wait`,
          async () => (await strategy.inspect?.('nightly'))?.waiters.length === count,
        );
      const first = await bench.strategy().acquire(lockRequest('nightly'));
      const job = bench.strategy().acquire(lockRequest('nightly', { waitTime: 3_000, holdAtLeast: 60_000 }));
      await waiters(1);
      const around = await strategy.acquire(lockRequest('around'));
      await around.transaction?.run(async () => {
        const nested = outcome(strategy.acquire(lockRequest('nightly', { waitTime: 3_000 })));
        await waiters(2);
        await first.transaction?.commit(); // MariaDB keeps the order of waiters only if the lock's row stays.
        expect(await outcome(job)).toBe('LOCK_BUSY');
        expect(await nested).toBe('LOCK_BUSY');
      });
    });

    it('keeps the row of an entity as well', async () => {
      const strategy = bench.strategy({ resources });
      await (await strategy.acquire(lockRequest('stock:1', { holdAtLeast: 60_000 }))).release();
      expect(await outcome(strategy.acquire(lockRequest('stock:1', { waitTime: 0 })))).toBe('LOCK_BUSY');
      await strategy.forceRelease?.('stock:1');
      await (await strategy.acquire(lockRequest('stock:1', { waitTime: 0 }))).release();
    });
  });

  describe('inspection and forced release', () => {
    it('shows the holder and the waiters', async () => {
      const strategy = bench.strategy();
      expect(await strategy.inspect?.('seen')).toEqual({
        key: 'seen',
        held: false,
        holders: [],
        waiters: [],
      });
      const before = Date.now();
      const lease = await strategy.acquire(lockRequest('seen'));
      const waiting = [strategy.acquire(lockRequest('seen')), strategy.acquire(lockRequest('seen'))];
      await eventually('both wait', async () => (await strategy.inspect?.('seen'))?.waiters.length === 2);
      const seen = await strategy.inspect?.('seen');
      expect(seen).toMatchObject({
        held: true,
        holders: [{ name: expect.stringMatching(/session \d+/) as string }],
      });
      // MariaDB shows the beginning of a transaction to administrators only.
      const since = Number(seen?.holders[0]?.since ?? before);
      expect(since).toBeGreaterThan(before - 5_000);
      expect(since).toBeLessThan(Date.now() + 5_000);
      await lease.release();
      for (const pending of waiting) await (await pending).release();
      expect(await strategy.inspect?.('seen')).toMatchObject({ held: false, waiters: [] });
    });

    it('releases a lock by force, and aborts its signal', async () => {
      const strategy = bench.strategy({ resources });
      for (const key of ['forced', 'stock:1']) {
        expect(await strategy.forceRelease?.(key)).toBe(false);
        const lease = await strategy.acquire(lockRequest(key));
        expect(await strategy.forceRelease?.(key)).toBe(true);
        const next = await strategy.acquire(lockRequest(key));
        await eventually('the signal aborts', () => lease.signal.aborted);
        expect(lease.signal.reason).toMatchObject({ code: 'LOCK_LOST', key });
        await lease.release();
        await next.release();
      }
    });

    it('takes a lock only from the holder with the given token', async () => {
      const strategy = bench.strategy();
      const first = await strategy.acquire(lockRequest('outer'));
      await first.release();
      const outer = await strategy.acquire(lockRequest('outer'));
      expect(await strategy.forceRelease?.('outer', first.token)).toBe(false);
      expect(outer.signal.aborted).toBe(false);
      const inner = await outer.transaction?.run(() => strategy.acquire(lockRequest('inner')));
      const [sleep, running] = isPostgres
        ? [
            'SELECT pg_sleep(60)',
            "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND state = 'active' AND query",
          ]
        : ['SELECT SLEEP(60)', 'SELECT 1 FROM information_schema.PROCESSLIST WHERE DB = DATABASE() AND INFO'];
      const query = outcome(outer.transaction?.run(() => bench.dataSource.query(sleep)) ?? Promise.resolve());
      const look = (): Promise<unknown[]> => bench.dataSource.query(`${running} = '${sleep}'`);
      await eventually('the query runs', async () => (await look()).length === 1);
      expect(await strategy.forceRelease?.('inner', inner?.token)).toBe(true);
      expect([outer, inner].map((lease) => lease?.signal.aborted)).toEqual([true, true]);
      expect(await outcome(releaseOf(strategy.acquire(lockRequest('inner'))))).toBe('fine');
      await Promise.all([query, inner?.release(), outer.release()]);
    });
  });

  describe('the start', () => {
    it('fails with the name of the migration when the lock table is missing, and so does each call', async () => {
      const dataSource = await bench.openDataSource();
      await dropLockTable(dataSource);
      try {
        const strategy = bench.strategy({}, dataSource);
        const missing = {
          code: 'LOCK_CONFIGURATION',
          message: expect.stringContaining('InstallDistributedLock1798156800000') as string,
        };
        await expect(strategy.connect?.()).rejects.toMatchObject(missing);
        await expect(strategy.acquire(lockRequest('no-table'))).rejects.toMatchObject(missing);
      } finally {
        await createLockTable(dataSource);
      }
    });

    it('makes the lock table where the data source synchronizes', async () => {
      const dataSource = await bench.openDataSource({ more: { synchronize: true } });
      await dropLockTable(dataSource);
      const strategy = bench.strategy({}, dataSource);
      await strategy.connect?.();
      await (await strategy.acquire(lockRequest('made'))).release();
    });

    it('refuses an entity that is not the data source’s', async () => {
      const strategy = bench.strategy({ resources: { thing: 'Thing' } });
      await expect(strategy.connect?.()).rejects.toMatchObject({
        code: 'LOCK_CONFIGURATION',
        message: expect.stringContaining('no entity') as string,
      });
    });

    it('starts without a reachable database, and calls fail as unavailable', async () => {
      const dataSource = await bench.openDataSource();
      await dataSource.destroy();
      const strategy = bench.strategy({}, dataSource);
      await strategy.connect?.();
      await expect(strategy.acquire(lockRequest('gone'))).rejects.toMatchObject({
        code: 'LOCK_UNAVAILABLE',
        key: 'gone',
      });
    });
  });

  describe('the shutdown', () => {
    it('rejects waiters, and gives free locks until the end', async () => {
      const strategy = bench.strategy();
      const lease = await strategy.acquire(lockRequest('end'));
      const waiting = [1, 2, 3].map(() => outcome(strategy.acquire(lockRequest('end'))));
      await eventually('they wait', async () => (await strategy.inspect?.('end'))?.waiters.length === 3);
      strategy.rejectWaiters?.();
      expect(await Promise.all(waiting)).toEqual(Array(3).fill('LOCK_SHUTDOWN'));
      expect(await outcome(releaseOf(strategy.acquire(lockRequest('free'))))).toBe('fine');
      await lease.release();
      await strategy.close?.();
      expect(await outcome(strategy.acquire(lockRequest('end')))).toBe('LOCK_SHUTDOWN');
    });

    it('rejects each waiter with its own key', async () => {
      await bench.dataSource.getRepository(Stock).save({ id: 7, sku: 'lamp', quantity: 10 });
      const holder = await bench.strategy({ resources }).acquire(lockRequest('stock:7'));
      const strategy = bench.strategy({ resources });
      const waiting = ['stock:07', 'stock:007', 'stock:0007'].map((key) =>
        strategy.acquire(lockRequest(key)).catch((error: unknown) => error),
      );
      await eventually('they wait', async () => (await strategy.inspect?.('stock:7'))?.waiters.length === 3);
      strategy.rejectWaiters?.();
      expect(await Promise.all(waiting)).toMatchObject([
        { code: 'LOCK_SHUTDOWN', key: 'stock:07' },
        { code: 'LOCK_SHUTDOWN', key: 'stock:007' },
        { code: 'LOCK_SHUTDOWN', key: 'stock:0007' },
      ]);
      await holder.release();
    });

    it('leaves a data source that can be destroyed at once, despite a waiter', async () => {
      const holder = await bench.strategy().acquire(lockRequest('destroyed'));
      const dataSource = await bench.openDataSource();
      const strategy = bench.strategy({}, dataSource);
      const waiting = outcome(strategy.acquire(lockRequest('destroyed')));
      await eventually('it waits', async () => {
        return (await bench.strategy().inspect?.('destroyed'))?.waiters.length === 1;
      });
      await strategy.close?.();
      await dataSource.destroy();
      expect(await waiting).toBe('LOCK_SHUTDOWN');
      await holder.release();
    });

    it('rolls back held locks, and leaves the data source open', async () => {
      const dataSource = await bench.openDataSource();
      const strategy = bench.strategy({}, dataSource);
      await strategy.acquire(lockRequest('left'));
      await strategy.close?.();
      expect(await dataSource.query('SELECT 1 AS one')).toHaveLength(1);
      const other = bench.strategy();
      expect(await outcome(releaseOf(other.acquire(lockRequest('left', { waitTime: 0 }))))).toBe('fine');
    });
  });

  it('deletes rows that were unused for a week, but none that is held', async () => {
    const strategy = bench.strategy();
    await bench.dataSource.query('DELETE FROM distributed_lock');
    for (const [name, holdAtLeast] of Object.entries({ old: 1, held: 60_000, new: 1 })) {
      const lease = await strategy.acquire(lockRequest(name, { holdAtLeast }));
      await lease.release();
    }
    await bench.dataSource.query(
      "UPDATE distributed_lock SET taken_at = taken_at - 86400000 * CASE name WHEN 'new' THEN 6 ELSE 8 END",
    );
    await new LockDatabase(contextOf(bench.dataSource)).purge.run();
    const names: unknown = await bench.dataSource.query('SELECT name FROM distributed_lock ORDER BY name');
    expect(names).toEqual([{ name: 'held' }, { name: 'new' }]);
  });

  it('deletes thousands of unused rows in one purge', async () => {
    const series = bench.series(6000);
    await bench.dataSource.query(
      `INSERT INTO distributed_lock (id, name, token, fenced_by, taken_at)
        SELECT seq, seq, 0, 'sequence', 0 FROM ${series}`,
    );
    await new LockDatabase(contextOf(bench.dataSource)).purge.run();
    expect(await bench.dataSource.query('SELECT name FROM distributed_lock WHERE taken_at = 0')).toEqual([]);
  });

  it('gives free locks to non-waiting calls while it looks for unused rows', async () => {
    const series = bench.series(50000);
    await bench.dataSource.query(
      `INSERT INTO distributed_lock (id, name, token, fenced_by, taken_at)
        SELECT seq, seq, 0, 'sequence', 9000000000000 FROM ${series}`,
    );
    const strategy = bench.strategy({}, await bench.openDataSource());
    await releaseOf(strategy.acquire(lockRequest('free')));
    const database = new LockDatabase(contextOf(bench.dataSource));
    const outcomes = new Set<string>();
    for (let round = 0; round < 5; round += 1) {
      let isPurging = true;
      const purge = database.purge.run().finally(() => (isPurging = false));
      while (isPurging)
        outcomes.add(await outcome(releaseOf(strategy.acquire(lockRequest('free', { waitTime: 0 })))));
      await purge;
    }
    expect([...outcomes]).toEqual(['fine']);
    await bench.dataSource.query('DELETE FROM distributed_lock');
  });

  async function quantityOutside(id: number): Promise<number> {
    const runner = (await bench.openDataSource({ poolSize: 1 })).createQueryRunner();
    try {
      const [row] = (await runner.query(`SELECT quantity FROM stock WHERE id = ${id}`)) as {
        quantity: number;
      }[];
      return Number(row?.quantity);
    } finally {
      await runner.release();
    }
  }
});

async function releaseOf(acquiring: Promise<StrategyLease>): Promise<void> {
  await (await acquiring).release();
}

/** Sets what this process reads as the time of day, by hours: nothing else that tells time. */
function setClock(hours: number): void {
  jest.useRealTimers();
  if (hours === 0) return;
  const now = Date.now() + hours * 3_600_000;
  jest.useFakeTimers({ now, advanceTimers: true, doNotFake: NO_TIME_OF_DAY });
}

async function takeOne(bench: LockBench): Promise<void> {
  const stocks = bench.dataSource.getRepository(Stock);
  const stock = await stocks.findOneByOrFail({ id: 1 });
  stock.quantity -= 1;
  await stocks.save(stock);
}

async function createLockTable(dataSource: DataSource): Promise<void> {
  const runner = dataSource.createQueryRunner();
  await new InstallDistributedLock1798156800000().up(runner);
  await runner.release();
}

async function dropLockTable(dataSource: DataSource): Promise<void> {
  await dataSource.query('DROP TABLE distributed_lock');
}
