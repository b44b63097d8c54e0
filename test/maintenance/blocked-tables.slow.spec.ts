import type { QueryRunner } from 'typeorm';
import { LockDatabase } from '../../libs/lock/src/data-layers/typeorm/session/lock-database';
import { tagComment } from '../../libs/lock/src/sql/postgres/postgres';
import { eventually } from '../support/eventually';
import { describeOnDatabases, outcome, lockRequest } from '../support/typeorm/lock-bench';
import { contextOf } from '../support/typeorm/lock-data-source';
import { Stock } from '../support/typeorm/stock.entity';

const ADVICE = 'a blocked table, as during a backup';

const cancelAbandoned = Reflect.get(LockDatabase.prototype, 'cancelAbandoned');
const repeats: NodeJS.Timeout[] = [];

// A busy machine can stall for longer than the library gives a cancellation. So each real one is repeated.
beforeAll(() => {
  LockDatabase.prototype.cancelAbandoned = function (tag) {
    cancelAbandoned.call(this, tag);
    repeats.push(setInterval(() => cancelAbandoned.call(this, tag), 5_000).unref());
  };
});
afterEach(() => repeats.splice(0).forEach(clearInterval));
afterAll(() => void (LockDatabase.prototype.cancelAbandoned = cancelAbandoned));

describeOnDatabases('a blocked table', (bench, isPostgres) => {
  let blocker: QueryRunner | undefined;

  async function block(name: string): Promise<void> {
    const table = bench.dataSource.driver.escape(name);
    blocker = bench.dataSource.createQueryRunner();
    await blocker.query(isPostgres ? `BEGIN; LOCK TABLE ${table}` : `LOCK TABLES ${table} WRITE`);
  }

  async function unblock(): Promise<void> {
    await blocker?.query(isPostgres ? 'ROLLBACK' : 'UNLOCK TABLES');
    await blocker?.release();
    blocker = undefined;
  }

  async function untilWaiting(count: number): Promise<void> {
    const sql = isPostgres
      ? "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'relation'"
      : "SELECT 1 FROM information_schema.PROCESSLIST WHERE DB = DATABASE() AND STATE LIKE 'Waiting for table%'";
    await eventually(
      `${count} sessions wait`,
      async () => (await bench.dataSource.query<unknown[]>(sql)).length === count,
    );
  }

  async function connected(options: Parameters<typeof bench.strategy>[0] = {}) {
    const dataSource = await bench.openDataSource({ poolSize: 10 });
    const strategy = bench.strategy(options, dataSource);
    await strategy.connect?.();
    return { dataSource, strategy };
  }

  beforeAll(() => bench.dataSource.manager.insert(Stock, { id: 1, sku: 'chair', quantity: 0 }));

  if (isPostgres)
    it('has a cancellation that spares a session with any other wait, such as for a replica', async () => {
      const { adminStatements } = new LockDatabase(contextOf(bench.dataSource)).dialect;
      const sleeper = outcome(bench.dataSource.query(`${tagComment('spared')} SELECT pg_sleep(600)`));
      const asleep = "FROM pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'";
      await eventually(
        'it waits',
        async () => (await bench.dataSource.query<unknown[]>(`SELECT ${asleep}`)).length > 0,
      );
      const cancelled = await bench.dataSource.query<unknown[]>(
        adminStatements.cancelAbandoned?.('spared') as string,
      );
      await bench.dataSource.query(`SELECT pg_cancel_backend(pid) ${asleep}`);
      await sleeper;
      expect(cancelled).toEqual([]);
    });

  // In a block of its own, so that it runs before the bench closes the pools.
  describe('for longer than calls wait', () => {
    afterEach(unblock);

    it('keeps no session of a call that gave up, and interrupts no other', async () => {
      const { dataSource, strategy } = await connected();
      await block('distributed_lock');
      const others = [
        outcome(dataSource.query('SELECT count(*) FROM distributed_lock')),
        outcome(
          strategy.acquire(lockRequest('patient', { waitTime: 600_000 })).then((lease) => lease.release()),
        ),
      ];
      const caller = new AbortController();
      const aborted = outcome(
        strategy.acquire(lockRequest('aborted', { waitTime: 600_000, signal: caller.signal })),
      );
      await untilWaiting(3);

      caller.abort(new Error('gone'));
      await expect(strategy.acquire(lockRequest('hasty', { waitTime: 100 }))).rejects.toThrow();
      expect(await aborted).toBe('gone');

      await untilWaiting(2);
      await unblock();
      expect(await Promise.all(others)).toEqual(['fine', 'fine']);
    });

    it("keeps no session that was to create a row for an application's transaction", async () => {
      const { dataSource, strategy } = await connected();
      await block('distributed_lock');
      const call = dataSource.transaction(() => strategy.acquire(lockRequest('inside', { waitTime: 100 })));
      await expect(call).rejects.toThrow();
      await untilWaiting(0);
    });

    it('is named if its waiters have all connections for locks', async () => {
      const { strategy } = await connected({ maxConnections: 1 });
      await block('distributed_lock');
      const first = strategy
        .acquire(lockRequest('first', { waitTime: 600_000 }))
        .then((lease) => lease.release());
      await untilWaiting(1);
      const error = await strategy.acquire(lockRequest('second', { waitTime: 100 })).catch(String);
      await unblock();
      await first;
      expect(error).toMatch(new RegExp(`raise maxConnections.*${ADVICE}`));
    });

    it('is named if it is the table of a mapped entity', async () => {
      const { dataSource, strategy } = await connected({ resources: { stock: Stock } });
      await block(dataSource.getMetadata(Stock).tableName);
      await expect(strategy.acquire(lockRequest('stock:1', { waitTime: 100 }))).rejects.toThrow(ADVICE);
      await untilWaiting(0);
    });

    it('is named if a fence has waited for it', async () => {
      const transactions = bench.transactions({ waitTime: 100 }, await bench.openDataSource());
      await transactions.connect?.();
      await block('distributed_lock');
      const request = { fences: [{ key: 'fenced', token: 1 }], signal: new AbortController().signal };
      await expect(transactions.run(request, () => Promise.resolve())).rejects.toThrow(ADVICE);
      await untilWaiting(0);
    });
  });
});
