import { describeOnDatabases, outcome } from 'test/support/typeorm/lock-bench';
import { contextOf } from 'test/support/typeorm/lock-data-source';
import { lockIdentity } from '../../../sql/lock-table.js';
import { inOrder } from '../../../sql/script.js';
import { ConnectionGate } from './connection-gate.js';
import type { PoolGate } from './connections.js';
import { LockDatabase } from './lock-database.js';
import { WaitLimit, within } from './wait-limit.js';
import { notRun } from 'test/support/not-run';

const never = new AbortController().signal;
const noConnection = (): never => {
  throw new Error('no connection is needed here');
};
const patient = { waitTime: 10_000, signal: never };

async function entered(gate: PoolGate, name: string): Promise<() => void> {
  if (!(await gate.enter(name, patient))) throw new Error(`"${name}" was not entered`);
  return () => gate.leave(name);
}

describe('the gate before the connections', () => {
  it('lets one call per key through, in order of arrival', async () => {
    const gate: PoolGate = new ConnectionGate(5, noConnection);
    const leave = await entered(gate, 'a');
    const served: number[] = [];
    const waiters = [1, 2, 3].map(async (place) => {
      const next = await entered(gate, 'a');
      served.push(place);
      next();
    });
    (await entered(gate, 'b'))();
    expect(served).toEqual([]);
    expect(gate.waiting('a')).toBe(3);
    leave();
    await Promise.all(waiters);
    expect(served).toEqual([1, 2, 3]);
    expect(gate.waiting('a')).toBe(0);
  });

  it('rejects a waiter after its wait time, and a non-waiting call at once', async () => {
    const gate: PoolGate = new ConnectionGate(5, noConnection);
    const leave = await entered(gate, 'a');
    expect(await gate.enter('a', { waitTime: 0, signal: never })).toBe(false);
    expect(await gate.enter('a', { waitTime: 10, signal: never })).toBe(false);
    const abort = new AbortController();
    const aborted = gate.enter('a', { waitTime: 10_000, signal: abort.signal });
    abort.abort(new Error('enough'));
    await expect(aborted).rejects.toThrow('enough');
    leave();
    (await entered(gate, 'a'))();
    expect(gate.waiting('a')).toBe(0);
  });

  it('dismisses all calls that wait for their turn', async () => {
    const gate: PoolGate = new ConnectionGate(5, noConnection);
    const leave = await entered(gate, 'a');
    const waiters = [1, 2].map(() => gate.enter('a', patient));
    gate.dismissWaiters();
    expect(await Promise.all(waiters)).toEqual([false, false]);
    expect(gate.waiting('a')).toBe(0);
    leave();
    expect(gate.waiting('a')).toBe(0);
  });
});

describeOnDatabases('a connection that locks share', (bench, isPostgres) => {
  it('is replaced for the next call when it ends at the last commit', async () => {
    const database = new LockDatabase(contextOf(bench.dataSource));
    const gate: PoolGate = new ConnectionGate(1, (...request) => database.connect(...request));
    const ending = await gate.connect(new WaitLimit(0, 5_000), 'stock:1');
    const waiting = gate.connect(new WaitLimit(0, 5_000), 'stock:1');
    const committed = outcome(ending.commit(5_000));
    // Just when the next call was chosen.
    process.nextTick(() => ending.destroy('it was cut'));
    expect(await committed).toBe('it was cut');
    const next = await waiting;
    expect(next.endReason).toBeUndefined();
    next.giveBack();
    await database.close();
    expect(database.isIdle).toBe(true);
  });

  it('leaves no transaction open for the application when its own statements fail', async () => {
    const dataSource = await bench.openDataSource({ poolSize: 1 });
    const begin = inOrder(['BEGIN', 'SELECT no_such_column']);
    await expect(new LockDatabase(contextOf(dataSource)).run(begin)).rejects.toThrow();
    await dataSource.query("INSERT INTO stock (id, sku, quantity) VALUES (1, 'one', 10)");
    expect(await bench.dataSource.query('SELECT quantity FROM stock')).toEqual([{ quantity: 10 }]);
  });

  it('confirms a commit while the next call’s table is locked', async () => {
    const database = new LockDatabase(contextOf(bench.dataSource));
    const gate: PoolGate = new ConnectionGate(1, (...request) => database.connect(...request));
    await database.table.checkAtStart();
    const wait = new WaitLimit(0, 60_000);
    const connection = await gate.connect(wait, 'done');
    const row = { tablePath: 'stock', column: 'id', value: '1', isNumber: true };
    const wish = { lock: lockIdentity('stock:1'), row, waitTime: 0, ttl: 10_000, holdAtLeast: 0, caller: 0 };
    await connection.run(database.dialect.begin({ ...wish, row: undefined }, false), 60_000);
    const next = gate.connect(wait, 'stock:1', wish);
    const migration = bench.dataSource.createQueryRunner();
    await migration.query(isPostgres ? 'BEGIN; LOCK TABLE stock' : 'LOCK TABLES stock WRITE');
    const committed = await outcome(within(connection.commit(60_000), 20_000));
    await migration.query(isPostgres ? 'COMMIT' : 'UNLOCK TABLES');
    await migration.release();
    await (await next).undo();
    expect(committed).toBe('fine');
    await database.close();
    expect(database.isIdle).toBe(true);
  }, 60_000);

  it('knows on MariaDB that it has committed while the next call’s statement hangs', async () => {
    if (isPostgres) notRun('Applies to MariaDB only.'); // It sends the answer only with the next one.
    const database = new LockDatabase(contextOf(bench.dataSource));
    const gate: PoolGate = new ConnectionGate(1, (...request) => database.connect(...request));
    const wait = new WaitLimit(0, 10_000);
    const connection = await gate.connect(wait, 'done');
    const lock = lockIdentity('next');
    const next = gate.connect(wait, 'next', { lock, waitTime: 0, ttl: 10_000, holdAtLeast: 0, caller: 0 });
    const blocker = bench.dataSource.createQueryRunner();
    await blocker.query('LOCK TABLES distributed_lock WRITE');
    const committed = await outcome(connection.commit(500));
    await blocker.query('UNLOCK TABLES');
    await blocker.release();
    (await next).giveBack();
    expect(committed).toBe('fine');
    await database.close();
    expect(database.isIdle).toBe(true);
  });
});
