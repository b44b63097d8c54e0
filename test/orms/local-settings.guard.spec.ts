import { sql } from 'drizzle-orm';
import type { NodePgDatabase } from 'drizzle-orm/node-postgres';
import * as fc from 'fast-check';
import { rowsOf } from '../../libs/lock/src/sql/response-rows';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { INJECTED, injectedOn, type InjectedOrm } from '../support/orms/injected-clients';
import { startWithOrm, type OrmApplication } from '../support/orms/orm-application';
import type { PrismaClient } from '../support/prisma/generated/prisma/client';
import type { Queries } from '../support/prisma/prisma-8';
import { anyPostgres, LockBench } from '../support/typeorm/lock-bench';

const bench = new LockBench();
beforeAll(() => bench.open(anyPostgres));
afterAll(() => bench.close());

describe.each(injectedOn(true))('a local setting with %s', (name) => {
  let orm: InjectedOrm;
  let app: OrmApplication;

  beforeAll(async () => {
    await bench.dataSource.query('DELETE FROM distributed_lock');
    orm = INJECTED[name](bench.server.url);
    app = await startWithOrm({ transactions: orm.transactions() }, { providers: [orm.provider] });
  });
  afterAll(() => app.module.close().then(() => orm.close()));

  const locked = <T>(work: () => Promise<T>) => app.locks.run('stock', work, { transaction: true });
  const read = async (setting: string, tx?: unknown) =>
    rowsOf(await orm.query(`SELECT coalesce(current_setting('${setting}', true), '') AS value`, tx))[0][
      'value'
    ];
  const bind = async (setting: string, value: string, tx: unknown) => {
    if (name === 'injected Prisma 8') {
      const { raw, execute } = tx as Queries;
      return execute(raw.sql`SELECT set_config(${setting}, ${value}, ${true})`.affectedCount().build());
    }
    return name === 'injected Prisma'
      ? await (tx as PrismaClient).$executeRaw`SELECT set_config(${setting}, ${value}, ${true})`
      : await (tx as NodePgDatabase).execute(sql`SELECT set_config(${setting}, ${value}, ${true})`);
  };

  it('ends with its transaction, as without the lock, in generated programs', async () => {
    const changes = [
      (tx: unknown) => bind('app.a', 'bound', tx),
      ...[
        "SELECT set_config('app.a', '1', true) AS a, set_config('app.b', '2', true) AS b",
        "SET LOCAL app.b = 'on'",
        'SET LOCAL ROLE pg_monitor',
        'SET LOCAL SESSION AUTHORIZATION pg_monitor',
        "SET LOCAL TIME ZONE 'Asia/Seoul'",
        'SET LOCAL search_path TO a, "b c"',
        "DO $$ BEGIN PERFORM set_config('app.b', 'block', true); END $$",
      ].map((text) => (tx: unknown) => orm.query(text, tx)),
    ];
    const look = `SELECT concat_ws('|', ${['app.a', 'app.b', 'role', 'session_authorization', 'timezone', 'search_path'].map((each) => `coalesce(current_setting('${each}', true), '')`).join()}) AS settings`;
    type Step = number | { steps: Step[]; fails: boolean };
    const transactionOf = (step: fc.Arbitrary<Step>) =>
      fc.record({ steps: fc.array(step, { maxLength: 3 }), fails: fc.boolean() });
    const change = fc.nat(changes.length - 1);
    const run = async (steps: Step[], tx?: unknown, seen: unknown[] = []) => {
      for (const step of steps) {
        if (typeof step === 'number') await changes[step](tx);
        else {
          const work = (inner: unknown) =>
            run(step.steps, inner, seen).then(() => step.fails && Promise.reject(new Error('no')));
          await orm.transaction(work, tx).catch((error: Error) => seen.push(error.message));
        }
        seen.push(rowsOf(await orm.query(look, tx))[0]['settings']);
      }
      return seen;
    };
    const programs = fc.array(transactionOf(fc.oneof(change, transactionOf(change))), {
      minLength: 1,
      maxLength: 3,
    });
    const isSame = fc.property(programs, async (steps) =>
      expect(await locked(() => run(steps))).toEqual(await run(steps)),
    );
    await fc.assert(isSame, { seed: 1, numRuns: 40, includeErrorInReport: true, endOnFailure: true });
  });

  it('gets its earlier value back, with every character', async () => {
    const value = "it's $1 ? \\ é; --";
    const work = async (tx: unknown) => {
      await bind('app.a', value, tx);
      await orm.transaction((inner) => bind('app.a', 'inner', inner));
      return read('app.a', tx);
    };
    expect(await locked(() => orm.transaction(work))).toBe(value);
  });

  it('is hidden from a query that runs beside its transaction', async () => {
    const isSet = gate();
    const seen = await locked(() => {
      const beside = isSet.passed.then(() => read('app.bypass'));
      return orm.transaction(async (tx) => {
        await bind('app.bypass', 'on', tx);
        isSet.open();
        return [await beside, await read('app.bypass', tx)];
      });
    });
    expect(seen).toEqual(['', 'on']);
  });

  it('gets its earlier value back after its role has ended', async () => {
    const asMonitor = async (tx: unknown) => {
      // Only a superuser may change the first setting.
      await orm.query('SET LOCAL session_replication_role = replica', tx);
      await orm.query('SET LOCAL ROLE pg_monitor', tx);
    };
    const seen = await locked(async () => {
      await orm.transaction(asMonitor);
      return [await read('session_replication_role'), await read('role')];
    });
    expect(seen).toEqual(['origin', 'none']);
  });

  it('is set again before its role, after a query beside its transaction', async () => {
    const isSet = gate();
    const seen = await locked(() => {
      const beside = isSet.passed.then(() => read('role'));
      return orm.transaction(async (tx) => {
        // Only a superuser may change the first setting.
        await orm.query('SET LOCAL session_replication_role = replica', tx);
        await orm.query('SET LOCAL ROLE pg_monitor', tx);
        isSet.open();
        return [await beside, await read('session_replication_role', tx), await read('role', tx)];
      });
    });
    expect(seen).toEqual(['none', 'replica', 'pg_monitor']);
  });

  it.each(['inside', 'around'])('stays with its own tx, in a transaction %s the lock', async (where) => {
    const both = async (tx: unknown) => [await read('app.a', tx), await read('app.b', tx)];
    const run = async (lock: typeof locked) => {
      const seen: unknown[] = [];
      await orm.transaction(async (outer) => {
        await bind('app.a', 'outer', outer);
        await lock(() =>
          orm.transaction(async (inner) => {
            if (where === 'inside') seen.push(await both(inner));
            await bind('app.a', 'inner', inner);
            await bind('app.b', 'inner', inner);
            seen.push(await both(outer), await orm.transaction(both, outer));
            await bind('app.b', 'outer', outer);
            seen.push(await both(outer), await both(inner));
          }),
        );
        seen.push(await both(outer));
      });
      return [...seen, await both(undefined)];
    };
    const bare = () => run((work) => work());
    expect(await (where === 'inside' ? locked(bare) : run(locked))).toEqual(await bare());
  });

  it('reaches a query on the client inside its transaction', async () => {
    const work = (tx: unknown) => bind('app.a', 'on', tx).then(() => read('app.a'));
    expect(await locked(() => orm.transaction(work))).toBe('on');
  });

  it('ends with its transaction if it is READ ONLY', async () => {
    const work = (tx: unknown) =>
      orm.query('SET TRANSACTION READ ONLY', tx).then(() => read('transaction_read_only', tx));
    expect(
      await locked(async () => [await orm.transaction(work), await read('transaction_read_only')]),
    ).toEqual(['on', 'off']);
  });

  it('ends with its transaction if it was made for the session', async () => {
    const set = (tx: unknown) => orm.query("SELECT set_config('app.session', 'kept', false)", tx);
    expect(await locked(() => orm.transaction(set).then(() => read('app.session')))).toBe('');
  });

  if (name === 'injected Prisma') {
    it('stays with its query in the usual extension for row-level security', async () => {
      const prisma = orm.client as PrismaClient;
      const forTenant = (id: string) =>
        prisma.$extends({
          query: {
            $allOperations: async ({ args, query }) =>
              (
                await prisma.$transaction([
                  prisma.$executeRaw`SELECT set_config('app.tenant', ${id}, TRUE)`,
                  query(args) as never,
                ])
              )[1],
          },
        });
      const all = () =>
        Promise.all([forTenant('1'), prisma, forTenant('2')].map((on) => read('app.tenant', on)));
      expect(await locked(async () => [...(await all()), await read('app.tenant')])).toEqual([
        '1',
        '',
        '2',
        '',
      ]);
    });
  }
});
