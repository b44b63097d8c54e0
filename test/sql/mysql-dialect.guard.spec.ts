import type { LockRequest, LockStrategy } from 'nestjs-distributed-lock';
import type { DataSource } from 'typeorm';
import { eventually } from '../support/eventually';
import { startMysql } from '../support/servers/mysql-server';
import { LockBench, outcome, lockRequest } from '../support/typeorm/lock-bench';
import { Order, Stock } from '../support/typeorm/stock.entity';

// With these settings, a wait that the server's own limit ends would cost the whole transaction.
describe('typeormLock on a MySQL that rolls back after waiting a second', () => {
  let bench: LockBench;

  beforeAll(async () => {
    const args = ['--innodb-rollback-on-timeout=ON', '--innodb-lock-wait-timeout=1'];
    bench = await LockBench.open(() => startMysql({ args }));
    await bench.dataSource.getRepository(Stock).insert({ id: 1, sku: 'chair', quantity: 10 });
  });

  beforeEach(() => bench.dataSource.query('DELETE FROM stock_order'));

  afterEach(() => bench.clear());

  afterAll(() => bench.close());

  async function openProcess() {
    const dataSource = await bench.openDataSource({ poolSize: 1 });
    const strategy = bench.strategy({ resources: { stock: Stock }, connectTimeout: 20_000 }, dataSource);
    await strategy.connect?.();
    return { dataSource, strategy };
  }

  async function locked<T>(strategy: LockStrategy, request: LockRequest, work?: () => Promise<T>) {
    const lease = await strategy.acquire(request);
    try {
      if (work !== undefined) await lease.transaction?.run(work);
      await lease.transaction?.commit();
      return Number(lease.token);
    } finally {
      await lease.release();
    }
  }

  it.each(['stock:1', 'a new key'])('keeps the first key of a call while it waits for %s', async (key) => {
    const { strategy } = await openProcess();
    const other = bench.strategy({ resources: { stock: Stock } });
    // A new key's row goes with this rollback, while the call waits for it.
    const outer = await other.acquire(lockRequest('outer'));
    const holder = await outer.transaction?.run(() => other.acquire(lockRequest(key)));
    const later = { keys: [key], waitsFor: () => undefined };
    const first = await strategy.acquire(lockRequest('a', { later }));
    const second = first.transaction?.run(() => strategy.acquire(lockRequest(key, { waitTime: 100_000 })));
    await bench.untilWaiting('FOR UPDATE');
    const rivals = [await outcome(other.acquire(lockRequest('a', { waitTime: 1_500 })))];
    await holder?.release();
    await outer.release();
    expect((await second)?.token).toBeGreaterThan(Number(holder?.token));
    for (const held of ['a', key])
      rivals.push(await outcome(other.acquire(lockRequest(held, { waitTime: 0 }))));
    expect(rivals).toEqual(Array(3).fill('LOCK_BUSY'));
  });

  type Process = { dataSource: DataSource; strategy: LockStrategy };
  const AROUND = {
    'a lock': ({ dataSource, strategy }: Process, work: () => Promise<void>) =>
      locked(strategy, lockRequest('outer'), () =>
        dataSource.manager.insert(Order, { buyer: 'a' }).then(work),
      ),
    'the application': ({ dataSource }: Process, work: () => Promise<void>) =>
      dataSource.transaction((manager) => manager.insert(Order, { buyer: 'a' }).then(work)),
  };

  describe.each(Object.entries(AROUND))('in the transaction of %s', (_owner, around) => {
    it.each([0, 150, 2_500])('keeps it and its settings when a lock is busy for %i ms', async (waitTime) => {
      const process = await openProcess();
      const settings = () =>
        process.dataSource.query(`SELECT ${bench.timeouts}, CONNECTION_ID(), RELEASE_ALL_LOCKS()`);
      const before: unknown = await settings();
      await bench.strategy().acquire(lockRequest('busy'));
      await around(process, async () => {
        expect(await outcome(process.strategy.acquire(lockRequest('busy', { waitTime })))).toBe('LOCK_BUSY');
        await locked(process.strategy, lockRequest('stock:1'));
      });
      expect(await bench.dataSource.getRepository(Order).count()).toBe(1);
      expect(await settings()).toEqual(before);
    });

    it('lets other keys get rising tokens meanwhile', async () => {
      const [process, other] = [await openProcess(), await openProcess()];
      const tokens = [await locked(other.strategy, lockRequest('other'))];
      await around(process, async () => {
        tokens.push(await locked(process.strategy, lockRequest('inner')));
        tokens.push(await locked(other.strategy, lockRequest('other', { waitTime: 0 })));
      });
      expect(tokens).toEqual([...new Set(tokens)].sort());
      expect(await bench.dataSource.query('SELECT * FROM distributed_lock_token')).toEqual([]);
    });
  });

  it('leaves LAST_INSERT_ID() to the method', async () => {
    const { dataSource, strategy } = await openProcess();
    await locked(strategy, lockRequest('outer'), async () => {
      const { id } = await dataSource.getRepository(Order).save({ buyer: 'a' });
      await locked(strategy, lockRequest('inner'));
      expect(await dataSource.query('SELECT CONCAT(LAST_INSERT_ID()) AS id')).toEqual([{ id: String(id) }]);
    });
  });

  it('has no deadlock when the holders of a new nested key roll back', async () => {
    const processes = await Promise.all([1, 2, 3, 4].map(openProcess));
    let inside = 0;
    const calls = processes.flatMap(({ strategy, dataSource }, at) =>
      Array.from({ length: 10 }, () =>
        locked(strategy, lockRequest(`own:${at}`, { waitTime: 60_000 }), () =>
          locked(strategy, lockRequest('never stored', { waitTime: 60_000 }), async () => {
            inside += 1;
            await dataSource.query('DO SLEEP(0.005)');
            throw new Error(`${inside--} inside`);
          }),
        ),
      ),
    );
    expect(new Set(await Promise.all(calls.map(outcome)))).toEqual(new Set(['1 inside']));
  });

  it('shows the waiter of a key whose row is not committed', async () => {
    const [first, second] = [await openProcess(), await openProcess()];
    const outer = await first.strategy.acquire(lockRequest('outer'));
    await outer.transaction?.run(() => first.strategy.acquire(lockRequest('new')));
    expect(await outcome(second.strategy.acquire(lockRequest('new', { waitTime: 0 })))).toBe('LOCK_BUSY');
    const waiting = outcome(locked(second.strategy, lockRequest('new', { waitTime: 60_000 })));
    const observer = bench.strategy();
    await eventually('it waits', async () => (await observer.inspect?.('new'))?.waiters.length === 1);
    await outer.release();
    expect(await waiting).toBe('fine');
  });
});
