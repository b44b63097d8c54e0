import { setImmediate as nextTurn, setTimeout as sleep } from 'node:timers/promises';
import { eventually } from '../../support/eventually';
import { notRun } from '../../support/not-run';
import { describeOnDatabases, outcome, lockRequest } from '../../support/typeorm/lock-bench';
import { LockDatabase } from '../../../libs/lock/src/data-layers/typeorm/session/lock-database';

const TRY = { waitTime: 0 };

describeOnDatabases('a call of typeormLock for a lock without a holder', (bench, isPostgres) => {
  it('waits for a connection longer than connectTimeout, also with waitTime 0', async () => {
    const strategy = bench.strategy(
      { connectTimeout: 5_000, connectionWaitTime: 60_000 },
      await bench.openDataSource({ poolSize: 10 }),
    );
    // They open all connections, and have the time for that on a busy machine.
    const holders = await Promise.all(
      [0, 1, 2, 3, 4, 5, 6, 7].map((index) =>
        strategy.acquire(lockRequest(`held:${index}`, { waitTime: 60_000 })),
      ),
    );
    const job = async (index: number): Promise<void> => {
      const lease = await strategy.acquire(lockRequest(`job:${index}`, { ...TRY, holdAtLeast: index % 2 }));
      await lease.transaction?.commit();
      await lease.release();
    };
    const outcomes = Promise.all([0, 1, 2].map((index) => outcome(job(index))));
    expect(await Promise.race([outcomes, sleep(5_500, 'waiting')])).toBe('waiting');
    await Promise.all(holders.map((holder) => holder.release()));
    expect(await outcomes).toEqual(Array(3).fill('fine'));
  });

  it('is unavailable when no connection comes, also behind a call with its key', async () => {
    const strategy = bench.strategy({ maxConnections: 1, connectionWaitTime: 100 });
    const holder = await strategy.acquire(lockRequest('a'));
    const calls = [0, 0, 50].map((waitTime) => strategy.acquire(lockRequest('b', { waitTime })));
    expect(await Promise.all(calls.map(outcome))).toEqual(Array(3).fill('LOCK_UNAVAILABLE'));
    await expect(calls[0]).rejects.toThrow('maxConnections');
    expect(await outcome(strategy.acquire(lockRequest('a', TRY)))).toBe('LOCK_BUSY');
    await holder.release();
  });

  it('gets the lock when the call before it gives up its wait for a connection', async () => {
    const strategy = bench.strategy({ maxConnections: 1 });
    const holder = await strategy.acquire(lockRequest('a'));
    const abort = new AbortController();
    const first = outcome(strategy.acquire(lockRequest('b', { signal: abort.signal })));
    const others = [1, 2].map(() => outcome(strategy.acquire(lockRequest('b', TRY))));
    await nextTurn();
    abort.abort(new Error('enough'));
    expect(await first).toBe('enough');
    await holder.release();
    expect(await Promise.all(others)).toEqual(['fine', 'LOCK_BUSY']);
  });

  it('is unavailable behind a call that the server does not answer', async () => {
    bench.needsOwnServer();
    const strategy = bench.strategy({ connectTimeout: 300 }, await bench.openDataSource());
    await strategy.connect?.();
    await sleep(300);
    bench.server.pause();
    try {
      const calls = [0, 0, 50].map((waitTime) =>
        outcome(strategy.acquire(lockRequest('silent', { waitTime }))),
      );
      expect(await Promise.all(calls)).toEqual(Array(3).fill('LOCK_UNAVAILABLE'));
    } finally {
      bench.server.resume();
    }
  });

  it('gets the lock after a statement that has its row, such as a purge', async () => {
    if (isPostgres) notRun('Applies to MySQL and MariaDB only.');
    const strategy = bench.strategy({ connectTimeout: 60_000 });
    await (await strategy.acquire(lockRequest('row', { holdAtLeast: 1 }))).release();
    await eventually('its hold is over', async () => (await strategy.inspect?.('row'))?.held === false);
    const other = bench.dataSource.createQueryRunner();
    await other.startTransaction();
    await other.query("SELECT 1 FROM distributed_lock WHERE id = SHA2('row', 256) FOR UPDATE");
    // The call doesn't wait in the database. After each refusal, it asks whether the lock has a holder.
    const asks = jest.spyOn(LockDatabase.prototype, 'hasHolder');
    const delayed = outcome(strategy.acquire(lockRequest('row', TRY)));
    await eventually('the call was refused twice', () => asks.mock.calls.length >= 2);
    asks.mockRestore();
    await other.commitTransaction();
    await other.release();
    expect(await delayed).toBe('fine');
  });
});
