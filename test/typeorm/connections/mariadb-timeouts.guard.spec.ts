import { startMariadb } from '../../support/servers/mariadb-server';
import { LockBench, outcome, lockRequest } from '../../support/typeorm/lock-bench';
import { Order, Stock } from '../../support/typeorm/stock.entity';

describe('typeormLock on a MariaDB whose commits are slow', () => {
  let bench: LockBench;

  beforeAll(async () => {
    bench = await LockBench.open(startMariadb);
    const [end] = await bench.dataSource.query<{ body: string }[]>(
      "SELECT ROUTINE_DEFINITION AS body FROM information_schema.ROUTINES WHERE ROUTINE_NAME = 'distributed_lock_end'",
    );
    // Waits before the COMMIT and after it, for as long as the session says. A single SLEEP would not fail when it is killed.
    const wait = (when: string) =>
      `SET @waits_${when} = (SELECT COUNT(*) FROM seq_1_to_100 WHERE SLEEP(IFNULL(@${when}, 0) / 100) = 0)`;
    const body = end?.body.replace('COMMIT;', `${wait('before')}; COMMIT; ${wait('after')};`);
    await bench.dataSource.query(
      `CREATE OR REPLACE PROCEDURE distributed_lock_end(is_done boolean) SQL SECURITY INVOKER ${body}`,
    );
  });

  afterAll(() => bench.close());

  it.each([
    { killed: 'never', when: undefined, committed: 'fine', orders: 1 },
    { killed: 'before the COMMIT', when: 'before', committed: 'LOCK_LOST', orders: 0 },
    { killed: 'after the COMMIT', when: 'after', committed: 'LOCK_LOST', orders: 1 },
  ])('reports no false rollback (query killed: $killed)', async ({ when, committed, orders }) => {
    await bench.dataSource.query('DELETE FROM stock_order');
    const dataSource = await bench.openDataSource({ poolSize: 1 });
    const strategy = bench.strategy({}, dataSource);
    const lease = await strategy.acquire(lockRequest('interrupted'));
    const session = await lease.transaction?.run(async () => {
      await dataSource.getRepository(Order).insert({ buyer: 'a' });
      await dataSource.query('SET SESSION max_statement_time = 0.5'); // must not interrupt the COMMIT
      await dataSource.query(when === undefined ? 'SET @before = 1, @after = 1' : `SET @${when} = 60`);
      const [row] = await dataSource.query<{ id: number }[]>('SELECT CONNECTION_ID() AS id');
      return row?.id;
    });
    const committing = outcome(lease.transaction?.commit() ?? Promise.resolve());
    if (when !== undefined) {
      await bench.untilWaiting(`@${when}`);
      await bench.dataSource.query(`KILL QUERY ${session}`);
    }
    expect(await committing).toBe(committed);
    await outcome(lease.release());
    await dataSource.query('SET @before = 0, @after = 0');
    // Its transaction begins on the same connection.
    const next = await strategy.acquire(lockRequest('next'));
    await next.release();
    expect(await bench.dataSource.getRepository(Order).count()).toBe(orders);
  });
});

describe.each(['ON', 'OFF'])('typeormLock on MariaDB with innodb_rollback_on_timeout=%s', (setting) => {
  const endsTransaction = setting === 'ON';
  let bench: LockBench;

  beforeAll(async () => {
    // Another collation than the lock table has, which procedures must not mix up.
    const args = [
      `--innodb-rollback-on-timeout=${setting}`,
      '--character-set-server=utf8mb4',
      '--collation-server=utf8mb4_unicode_ci',
    ];
    bench = await LockBench.open(() => startMariadb({ args }));
    await bench.dataSource.getRepository(Stock).insert({ id: 1, sku: 'chair', quantity: 10 });
  });

  beforeEach(() => bench.dataSource.query('DELETE FROM stock_order'));

  afterEach(() => bench.clear());

  afterAll(() => bench.close());

  it('loses the lock when a lock wait timeout rolls back its transaction', async () => {
    const dataSource = await bench.openDataSource();
    const orders = dataSource.getRepository(Order);
    const lease = await bench.strategy({}, dataSource).acquire(lockRequest('report'));
    const other = bench.dataSource.createQueryRunner();
    await other.query('START TRANSACTION');
    await other.query('SELECT * FROM stock WHERE id = 1 FOR UPDATE');
    const written = await lease.transaction?.run(async () => {
      await orders.insert({ buyer: 'before' });
      const waiting = dataSource.query('SELECT * FROM stock WHERE id = 1 FOR UPDATE NOWAIT');
      await expect(waiting).rejects.toMatchObject({ errno: 1205 });
      return outcome(orders.insert({ buyer: 'after' }));
    });
    expect(written).toBe(endsTransaction ? 'LOCK_LOST' : 'fine');
    expect(lease.signal.aborted).toBe(endsTransaction);
    const committed = await outcome(lease.transaction?.commit() ?? Promise.resolve());
    expect(committed).toBe(endsTransaction ? 'LOCK_LOST' : 'fine');
    await lease.release();
    expect(await bench.dataSource.getRepository(Order).count()).toBe(endsTransaction ? 0 : 2);
    await other.query('ROLLBACK');
    await other.release();
  });

  it.each([0, 100])('keeps the lock when a nested lock is busy for %i ms', async (waitTime) => {
    const dataSource = await bench.openDataSource();
    const strategy = bench.strategy({}, dataSource);
    const holder = await bench.strategy().acquire(lockRequest('nested'));
    const lease = await strategy.acquire(lockRequest('outer'));
    await lease.transaction?.run(async () => {
      await dataSource.getRepository(Order).insert({ buyer: 'before' });
      expect(await outcome(strategy.acquire(lockRequest('nested', { waitTime })))).toBe('LOCK_BUSY');
    });
    await lease.transaction?.commit();
    await lease.release();
    await holder.release();
    expect(await bench.dataSource.getRepository(Order).count()).toBe(1);
  });
});

it('loses the lock of typeormLock when the lock table of MariaDB is full', async () => {
  const bench = await LockBench.open(() => startMariadb({ args: ['--innodb-buffer-pool-size=6M'] }));
  const { dataSource } = bench;
  // Two rows fill a page, and each page needs a lock of its own.
  const columns = Array.from({ length: 31 }, (_, column) => `c${column} char(255) DEFAULT ''`).join();
  await dataSource.query(`CREATE TABLE wide (id int PRIMARY KEY, ${columns}) CHARACTER SET ascii`);
  await dataSource.query('INSERT INTO wide (id) SELECT seq FROM seq_1_to_70000');
  const lease = await bench.strategy().acquire(lockRequest('full'));
  const written = await lease.transaction?.run(async () => {
    const lockAll = async (): Promise<void> => {
      for (const lock of ['LOCK IN SHARE MODE', 'FOR UPDATE']) {
        await dataSource.query(`SELECT id FROM wide WHERE c0 = '' ORDER BY id LIMIT 1 OFFSET 69999 ${lock}`);
      }
    };
    expect(await outcome(lockAll())).toBe('ER_LOCK_TABLE_FULL');
    return outcome(dataSource.getRepository(Order).insert({ buyer: 'after' }));
  });
  expect(written).toBe('LOCK_LOST');
  await lease.release();
  await bench.close();
}, 120_000);
