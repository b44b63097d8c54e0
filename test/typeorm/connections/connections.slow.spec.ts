import { describeOnDatabases } from '../../support/typeorm/lock-bench';
import { contextOf } from '../../support/typeorm/lock-data-source';
import { inOrder } from '../../../libs/lock/src/sql/statement-script';
import { ConnectionGate } from '../../../libs/lock/src/data-layers/typeorm/pool/connection-gate';
import { LockDatabase } from '../../../libs/lock/src/data-layers/typeorm/session/lock-database';

const never = new AbortController().signal;
const patient = { waitTime: 10_000, signal: never };

async function entered(gate: ConnectionGate, name: string): Promise<() => void> {
  if (!(await gate.enter(name, patient))) throw new Error(`"${name}" was not entered`);
  return () => gate.leave(name);
}

describe('the gate before the connections', () => {
  it('lets one call per key through, in order of arrival', async () => {
    const gate = new ConnectionGate(() => 5);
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
    const gate = new ConnectionGate(() => 5);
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
    const gate = new ConnectionGate(() => 5);
    const leave = await entered(gate, 'a');
    const waiters = [1, 2].map(() => gate.enter('a', patient));
    gate.dismissWaiters();
    expect(await Promise.all(waiters)).toEqual([false, false]);
    expect(gate.waiting('a')).toBe(0);
    leave();
    expect(gate.waiting('a')).toBe(0);
  });
});

describeOnDatabases('a connection for the library’s own statements', (bench) => {
  it('leaves no transaction open for the application when its own statements fail', async () => {
    const dataSource = await bench.openDataSource({ poolSize: 1 });
    const begin = inOrder(['BEGIN', 'SELECT no_such_column']);
    await expect(new LockDatabase(contextOf(dataSource)).run(begin)).rejects.toThrow();
    await dataSource.query("INSERT INTO stock (id, sku, quantity) VALUES (1, 'one', 10)");
    expect(await bench.dataSource.query('SELECT quantity FROM stock')).toEqual([{ quantity: 10 }]);
  });
});
