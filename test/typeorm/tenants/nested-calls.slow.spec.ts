/** What only TypeORM's hooks and runners add to `test/transactions/tenants.spec.ts`, and what the rule costs. */
import { Client } from 'pg';
import type { EntityManager, QueryRunner } from 'typeorm';
import { describeRunners, type Work } from '../runners/runner-bench';
import { onRunnersOf, tenant, unwrapAll, wrap } from './hooks';

type Event = { readonly manager: EntityManager };

describeRunners('The tenant of a nested call', (bench, isPostgres) => {
  const subscribe = (subscriber: object) => bench.source.subscribers.push(subscriber);
  const set = ({ manager }: Event, value = tenant.getStore(), name = 'app.tenant') =>
    isPostgres
      ? manager.query('SELECT set_config($1, $2, true)', [name, value])
      : manager.query(`SET @${name} = ?`, [value]);
  const seen = async () => (await bench.source.query<{ name: string }[]>('SELECT name FROM own'))[0].name;
  const as = (name: string, work: Work) => tenant.run(name, () => bench.call(work));
  const leaveB = () => set(bench.source, 'a').then(() => bench.call(() => set(bench.source, 'b')));

  beforeEach(async () => {
    if (!isPostgres)
      await bench.source.query(
        'CREATE FUNCTION IF NOT EXISTS tenant() RETURNS char(9) NO SQL RETURN @app.tenant',
      );
    const name = isPostgres ? "current_setting('app.tenant', true)" : 'tenant()';
    await bench.source.query(`CREATE OR REPLACE VIEW own AS SELECT ${name} AS name`);
  });
  afterEach(() => {
    unwrapAll();
    jest.restoreAllMocks();
  });

  it.each<[string, () => unknown]>([
    ['a subscriber', () => subscribe({ afterTransactionStart: set })],
    [
      'a wrapper',
      () =>
        onRunnersOf(bench.source.driver, (runner: QueryRunner) =>
          wrap(runner, 'startTransaction', (start: Work) => start().then(() => set(runner))),
        ),
    ],
  ])('is that of its context, if %s sets it', async (_, install) => {
    install();
    const inB = async () => [await seen(), await as('a', seen), await as('b', seen)];
    expect(await as('a', async () => [await as('b', inB), await seen()])).toEqual([['b', 'a', 'b'], 'a']);
  });

  it('is the one that its caller has set by hand, in the same context', async () => {
    subscribe({ afterTransactionStart: set });
    expect(await as('a', () => set(bench.source, 'b').then(() => bench.call(seen)))).toBe('b');
  });

  it('is set without a start for a subscriber that counts transactions', async () => {
    let open = 0;
    subscribe({ afterTransactionStart: () => (open += 1), afterTransactionCommit: () => (open -= 1) });
    subscribe({ afterTransactionStart: set });
    expect([await as('a', () => as('b', seen)), open]).toEqual(['b', 0]);
  });

  it('repeats no write of a start hook', async () => {
    subscribe({
      afterTransactionStart: (event: Event) => set(event).then(() => bench.write('start', event.manager)),
    });
    await as('a', () => as('a', seen));
    expect(await bench.stored()).toEqual(['start']);
  });

  if (!isPostgres) return;

  it.each<[string, Work]>([
    ['a stream', () => bench.source.createQueryBuilder().select('name').from('own', 'own').stream()],
    [
      'a text that also sets a time limit',
      () => bench.source.query("SET LOCAL lock_timeout = '1s'; SELECT * FROM own"),
    ],
    [
      'a hook before the commit',
      () =>
        Promise.resolve(
          subscribe({ beforeTransactionCommit: ({ manager }: Event) => bench.write('end', manager) }),
        ),
    ],
  ])('is kept from %s of its caller', async (_, work) => {
    await expect(bench.call(() => leaveB().then(work))).rejects.toThrow('has changed app.tenant');
  });

  it("is gone from the driver's connection after an inner transaction", async () => {
    const work = async () => {
      await set(bench.source, 'a');
      await bench.source.transaction((manager) => set({ manager }, 'b'));
      const runner = bench.source.createQueryRunner();
      const client = (await runner.connect()) as Client;
      return (await client.query<object>('SELECT name FROM own').finally(() => runner.release())).rows;
    };
    expect(await bench.call(work)).toEqual([{ name: 'a' }]);
  });

  it.each<[string, number, () => unknown, Work]>([
    ['sets nothing', 0, () => undefined, seen],
    ['sets the user of an audit log', 0, () => undefined, () => set(bench.source, 'u', 'audit.user')],
    [
      'has a hook for that user',
      0,
      () => subscribe({ afterTransactionStart: (event: Event) => set(event, 'u', 'audit.user') }),
      seen,
    ],
    ['has a hook for the tenant', 1, () => subscribe({ afterTransactionStart: set }), seen],
    ['sets a tenant', 2, () => undefined, () => set(bench.source, 'b')],
  ])('costs a call that %s %d more round trips', async (_, more, install, work) => {
    const query = jest.spyOn(Client.prototype, 'query');
    const count = () =>
      as('a', async () => {
        query.mockClear();
        await bench.call(work);
        // The catalog is asked for every ten seconds at most.
        return query.mock.calls
          .map(([sql]) => String(sql))
          .filter(
            (sql) => /_setting|set_config|FROM own/.test(sql) && !/pg_policy|distributed_lock/.test(sql),
          );
      });
    install();
    expect(await count()).toHaveLength(1 + more);
  });
});
