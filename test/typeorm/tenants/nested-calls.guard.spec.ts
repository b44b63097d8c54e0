/** What only TypeORM's hooks and runners add to `test/transactions/tenants.guard.spec.ts`, and what the rule costs. */
import { promisify } from 'node:util';
import { outsideLocks } from 'nestjs-distributed-lock';
import { Client } from 'pg';
import type { EntityManager, QueryRunner } from 'typeorm';
import { rowsOf } from '../../../libs/lock/src/sql/response-rows';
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

  it('is the one of its caller, though the hook also sets a new value each time', async () => {
    let count = 0;
    const sql = isPostgres
      ? "SELECT set_config('app.tenant', $1, true), set_config('audit.id', $2, true)"
      : 'SET @app.tenant = ?, @id = ?';
    subscribe({
      afterTransactionStart: ({ manager }: Event) => manager.query(sql, [tenant.getStore(), String(++count)]),
    });
    expect(
      await as('a', async () => [
        await as('c', seen),
        await set(bench.source, 'b').then(() => bench.call(seen)),
      ]),
    ).toEqual(['c', 'b']);
  });

  it('is set below a job for which the hook has set none', async () => {
    subscribe({ afterTransactionStart: (event: Event) => tenant.getStore() && set(event) });
    expect(await bench.call(() => as('b', seen))).toBe('b');
  });

  it("is gone at its caller's commit", async () => {
    let atCommit: unknown;
    subscribe({ afterTransactionStart: set });
    await as('a', async () => {
      const runner = bench.source.createQueryRunner();
      const client = (await runner.connect()) as {
        query(sql: string, done: (error: unknown, rows: unknown) => void): void;
      };
      await as('b', seen);
      atCommit = await promisify(client.query.bind(client))('SELECT name FROM own');
      await runner.release();
    });
    expect(rowsOf(atCommit)).toEqual([{ name: 'a' }]);
  });

  if (!isPostgres) return;

  it('lacks the bypass that the hook has given its caller', async () => {
    await bench.source.query(
      "CREATE OR REPLACE VIEW bypass AS SELECT current_setting('app.bypass', true) AS name",
    );
    const bypass = () => bench.source.query('SELECT name FROM bypass');
    const forAdmin = (event: Event) => set(event, tenant.getStore() === 'admin' ? 'on' : '', 'app.bypass');
    subscribe({
      afterTransactionStart: (event: Event) =>
        set(event).then(() => (tenant.getStore() === 'c' ? undefined : forAdmin(event))),
    });
    expect(await as('admin', () => as('b', bypass))).toEqual([{ name: '' }]);
    await expect(as('admin', () => as('c', bypass))).rejects.toThrow('still has the app.bypass');
  });

  it('is watched once a new policy checks it, without a wait for the table of that policy', async () => {
    const work = () => bench.call(() => bench.call(() => set(bench.source, 'b', 'app.shop')).then(seen));
    await work();
    await bench.source.query(`DROP TABLE IF EXISTS shops; CREATE TABLE shops (name text);
      CREATE POLICY own ON shops FOR INSERT WITH CHECK (name = current_setting('app.shop'))`);
    const now = performance.now.bind(performance);
    jest.spyOn(performance, 'now').mockImplementation(() => now() + 600_000);
    await bench.transaction(async ({ manager }) => {
      await manager.query('DROP TABLE shops');
      await expect(outsideLocks(work)).rejects.toThrow('has changed app.shop');
    });
  });

  it('is no reason to fail for a role that may not read the catalog', async () => {
    await bench.source
      .query(`GRANT ALL ON ALL TABLES IN SCHEMA public TO PUBLIC; GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO PUBLIC;
      GRANT ALL ON ALL ROUTINES IN SCHEMA public TO PUBLIC; REVOKE SELECT ON pg_policy FROM PUBLIC`);
    const work = () =>
      bench.source
        .query('SET LOCAL ROLE pg_monitor')
        .then(() => bench.call(() => set(bench.source, 'u', 'audit.user')));
    const restore = () => bench.source.query('GRANT SELECT ON pg_policy TO PUBLIC');
    await expect(bench.call(work).finally(restore)).resolves.toHaveLength(1);
  });

  it('lets a parameter without a prototype pass', async () => {
    const update = () => bench.source.query('UPDATE stock_order\n SET buyer = $1', [Object.create(null)]);
    expect(await bench.call(update)).toEqual([[], 0]);
  });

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
