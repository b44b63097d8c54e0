/** The rule for tenants, with every data layer. The view `invoice` shows only the row of the connection's tenant. */
import { AsyncResource } from 'node:async_hooks';
import { TransactionHost } from '@nestjs-cls/transactional';
import * as fc from 'fast-check';
import type { Knex } from 'knex';
import { Sequelize } from 'sequelize';
import type { EntityManager } from 'typeorm';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { allSetupsOn, startApplication, type Application } from '../programs/applications';
import { sharedRedis, type SharedServer } from '../support/servers/shared-server';
import { dealtTo, shareOf } from '../support/servers/twins';
import { describeOnDatabases } from '../support/typeorm/lock-bench';

let redis: SharedServer;
beforeAll(async () => (redis = await sharedRedis()));
afterAll(() => redis.stop());

const TABLES = [
  'CREATE TABLE invoices (tenant varchar(9))',
  "INSERT INTO invoices VALUES ('a'), ('b'), ('c')",
];

const POSTGRES = {
  schema: [
    "CREATE FUNCTION tenant() RETURNS text LANGUAGE sql AS $$ SELECT current_setting('app.tenant', true) $$",
    "CREATE VIEW invoice AS SELECT * FROM invoices WHERE tenant = tenant() OR current_setting('app.bypass', true) = 'on'",
    "CREATE FUNCTION set_tenant(id text) RETURNS text LANGUAGE sql AS $$ SELECT set_config('app.tenant', id, true) $$",
    'CREATE FUNCTION log_in(id text) RETURNS text LANGUAGE plpgsql AS $$ BEGIN RETURN set_tenant(id); END $$',
    "CREATE TABLE note (author text DEFAULT current_setting('app.author'))",
    'CREATE TABLE late (tenant text)',
    'CREATE FUNCTION stamp() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN UPDATE late SET tenant = tenant(); RETURN NULL; END $$',
    'CREATE CONSTRAINT TRIGGER stamp AFTER INSERT ON late INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION stamp()',
    "CREATE SCHEMA other CREATE VIEW invoice AS SELECT 'other'::text AS tenant",
  ],
  set: (name: string, value: string) => `SELECT set_config('app.${name}', '${value}', true) AS done`,
  get: (name: string) => `current_setting('app.${name}', true)`,
  setters: [
    "SET LOCAL app.tenant = '?'",
    "SELECT log_in('?') AS done",
    "SELECT set_config('app.' || 'tenant', '?', true) AS done",
    "SELECT set_config('app.tenant', '?', false) AS done",
  ],
};

const MYSQL = {
  schema: [
    'CREATE FUNCTION tenant() RETURNS varchar(9) NO SQL RETURN @tenant',
    'CREATE VIEW invoice AS SELECT * FROM invoices WHERE tenant = tenant()',
    'CREATE PROCEDURE log_in(id varchar(9)) BEGIN SET @tenant = id; END',
  ],
  set: (name: string, value: string) => `SET @${name} = '${value}'`,
  get: (name: string) => `CAST(@${name} AS BINARY)`,
  setters: ["SET @tenant = '?'", "SELECT @Tenant := '?' AS done", "CALL log_in('?')"],
};

/** The clients whose `transaction()` never joins another. */
const STANDS_ALONE = /^(?:TypeORM|Sequelize|injected)/;

const outside = AsyncResource.bind(<T>(work: () => T) => work());
const fail = () => Promise.reject(new RangeError('declined'));

describeOnDatabases('a tenant in a locked call', (bench, isPostgres, _isMysql, name) => {
  const database = isPostgres ? POSTGRES : MYSQL;
  const setups = allSetupsOn(isPostgres).filter(
    ({ strategy, client }) => strategy !== 'memoryLock' && client !== 'Kysely by hand',
  );

  beforeAll(async () => {
    for (const sql of [...TABLES, ...database.schema]) await bench.dataSource.query(sql);
  });

  const dealt = dealtTo(name, setups);
  // On PostgreSQL, `programs-one-answer` generates such programs for every client, too.
  const generating = isPostgres ? shareOf(dealt, 0, 3) : dealt;

  describe.each(dealt)('with $client and $strategy', (setup) => {
    const standsAlone = STANDS_ALONE.test(setup.client);
    let app: Application;
    let keys = 0;

    beforeAll(async () => {
      await bench.dataSource.query('DELETE FROM distributed_lock');
      app = await startApplication(setup, { database: bench.server.url, redis: redis.url });
    });
    afterAll(() => app.close());

    const call = <T>(work: () => Promise<T>) => app.locks.run(`key:${++keys}`, work, { transaction: true });
    const set = (name: string, value: string, tx?: EntityManager) => app.query(database.set(name, value), tx);
    const take = (tenant: string, tx?: EntityManager) => set('tenant', tenant, tx);
    const seen = async (tx?: EntityManager, from = 'invoice') =>
      (await app.rows(`SELECT tenant FROM ${from} ORDER BY 1`, tx)).map((row) => row['tenant']).join('');
    const asA = <T>(work: () => Promise<T>) => call(() => take('a').then(work));
    const nestedB = () => call(() => take('b'));

    if (generating.includes(setup))
      it('is that of the same program without the library, or is refused, in generated programs', async () => {
        type Take = { tenant: string; form: number };
        type Part = { kind: string; take: Take; steps: Step[]; fails: boolean };
        type Step = 'read' | Take | Part | Part[];
        const taking = fc.record({
          tenant: fc.constantFrom(...'abc'),
          form: fc.nat(database.setters.length - 1),
        });
        const partOf = (step: fc.Arbitrary<Step>) =>
          fc.record({
            kind: fc.constantFrom('call', 'transaction', 'helper'),
            take: taking,
            steps: fc.array(step, { maxLength: 3 }),
            fails: fc.constantFrom(false, false, true),
          });
        const stepOf = (depth: number): fc.Arbitrary<Step> => {
          if (depth === 0) return fc.oneof(fc.constant('read' as const), taking);
          const part = partOf(stepOf(depth - 1));
          return fc.oneof(stepOf(0), part, part, fc.array(part, { minLength: 2, maxLength: 2 }));
        };

        /** A careful program sets its tenant again after code that may have meant another one for it. */
        async function run(program: Part, isLocked: boolean, isCareful: boolean): Promise<unknown> {
          const send = ({ tenant, form }: Take, tx?: EntityManager) =>
            app.query(database.setters[form].replace('?', tenant), tx);
          const runPart = async (part: Part, around: Take, aroundTx?: EntityManager): Promise<unknown> => {
            const log: unknown[] = [];
            // A helper is a nested call that sets no tenant, and so has its caller's.
            const isHelper = part.kind === 'helper';
            const work = async (tx?: EntityManager) => {
              let own = isHelper ? around : part.take;
              if (!isHelper) await send(own, tx);
              for (const step of part.steps) {
                if (step === 'read') log.push(await seen(tx));
                else if ('tenant' in step) await (isHelper || send((own = step), tx));
                else {
                  const parts = [step]
                    .flat()
                    .map((each) =>
                      Array.isArray(step) && each.kind === 'helper' ? { ...each, kind: 'call' } : each,
                    );
                  const answers = await Promise.allSettled(parts.map((each) => runPart(each, own, tx)));
                  log.push(
                    answers.map((each) => (each.status === 'fulfilled' ? each.value : String(each.reason))),
                  );
                  const isDoubtful = ({ kind }: Part) =>
                    kind === 'call' || (kind === 'transaction' && !standsAlone);
                  if (isCareful && (parts.some(isDoubtful) || parts.some(({ kind }) => kind === 'helper')))
                    await send(own, tx);
                }
              }
              log.push(await seen(tx));
              if (part.fails) await fail();
            };
            const alone = () => (isHelper ? work(aroundTx) : outside(() => app.transaction(work)));
            const inLock = () => (part.kind === 'transaction' ? app.transaction(work) : call(() => work()));
            await (isLocked ? inLock() : alone()).catch(
              (error: unknown) => error instanceof RangeError || Promise.reject(error as Error),
            );
            return log;
          };
          return runPart({ ...program, kind: 'call', fails: false }, program.take);
        }

        let refused = 0;
        const isSame = fc.property(partOf(stepOf(2)), fc.boolean(), async (program, isCareful) => {
          const locked = await run(program, true, isCareful).catch(String);
          if (!isCareful && /has changed/i.test(String(locked))) refused += 1;
          else expect(locked).toEqual(await run(program, false, isCareful));
        });
        await fc.assert(isSame, {
          seed: Number(process.env['SEED'] ?? 1),
          numRuns: Number(process.env['RUNS'] ?? 20),
          includeErrorInReport: true,
          endOnFailure: true,
        });
        expect(refused).toBeGreaterThan(0);
      });

    it('fails the call after a nested call has left another one, even if that is caught', async () => {
      await expect(asA(() => nestedB().then(() => seen().catch(String)))).rejects.toThrow(
        /has changed \S*tenant/,
      );
    });

    it.each<[string, () => Promise<unknown>]>([
      ['takes the same one', () => call(() => app.query(database.setters[1].replace('?', 'a')))],
      ['sets it back', () => call(() => take('b').then(() => take('a')))],
      ['is rolled back with its caller', () => call(() => nestedB().then(fail)).catch(String)],
      ['sets the user of an audit log', () => set('user', 'u').then(() => call(() => set('user', 'v')))],
    ])('stays after a nested call that %s', async (_, work) => {
      expect(await asA(() => work().then(() => seen()))).toBe('a');
    });

    it.each(database.setters)('serves the next nested call that repeats %s', async (setter) => {
      const asB = () => call(() => app.query(setter.replace('?', 'b')).then(() => seen()));
      expect(await asA(async () => [await asB(), await asB()])).toEqual(['b', 'b']);
    });

    if (isPostgres && /^(?:Sequelize|Knex)$/.test(setup.client))
      it('is told from another one that the same text has got as a parameter', async () => {
        const sql = "SELECT set_config('app.tenant', ?, true)";
        const bind = async (tenant: string): Promise<unknown> =>
          setup.client === 'Knex'
            ? await (app.module.get<TransactionHost>(TransactionHost).tx as Knex).raw<unknown>(sql, [tenant])
            : await app.module.get(Sequelize).query(sql, { replacements: [tenant] });
        const work = () =>
          bind('a')
            .then(() => call(() => bind('b')))
            .then(() => seen());
        await expect(call(work)).rejects.toThrow('has changed app.tenant');
      });

    it("is refused in the application's own WHERE after a nested call has replaced it", async () => {
      const own = () => seen(undefined, `invoices WHERE tenant = ${database.get('shop')}`);
      const replace = () => call(() => set('shop', 'b'));
      expect(await call(() => replace().then(own))).toBe('b');
      await expect(call(() => set('shop', 'a').then(replace).then(own))).rejects.toThrow(
        /has changed \S*shop/,
      );
    });

    it('stays with a query beside a nested call of another one', async () => {
      const isSet = gate();
      const answers = await asA(() => {
        const beside = isSet.passed.then(() => seen());
        return call(async () => {
          await take('b');
          isSet.open();
          return [await beside, await seen()];
        });
      });
      expect(answers).toEqual(['a', 'b']);
    });

    if (standsAlone) {
      it('ends with a transaction around a nested call', async () => {
        expect(await asA(() => app.transaction(nestedB).then(() => seen()))).toBe('a');
      });

      it.each(['inside', 'around'])('stays with its handle in a transaction %s the lock', async (where) => {
        const both = (outer?: EntityManager) =>
          app.transaction(async (inner) => {
            await take('b', inner);
            return [await seen(outer), await app.transaction((tx) => seen(tx), outer), await seen(inner)];
          });
        const work = () =>
          app.transaction((outer) =>
            take('a', outer).then(() => (where === 'around' ? call(() => both(outer)) : both(outer))),
          );
        expect(await (where === 'around' ? work() : call(work))).toEqual(['a', 'a', 'b']);
      });
    }

    if (!isPostgres) {
      if (setup.client === 'TypeORM')
        it('commits after a last transaction in another database', async () => {
          expect(
            await call(() =>
              app.transaction((tx) => app.query('USE information_schema', tx)).then(() => 'done'),
            ),
          ).toBe('done');
        });
      if (standsAlone)
        it('gets its type back after an inner transaction', async () => {
          const values = ['9007199254740993', "_latin1'é\\\\?'", "x'00ff'", '1.50'];
          const look = `SELECT CONCAT_WS('|', ${values.map((_, index) => `HEX(@v${index}), COLLATION(@v${index})`).join()}) AS text`;
          const assign = (all: string[], tx?: EntityManager) =>
            app.query(`SET ${all.map((each, index) => `@v${index} = ${each}`).join()}`, tx);
          const [before, after] = await call(async () => {
            await assign(values);
            const first = await app.rows(look);
            await app.transaction((tx) =>
              assign(
                values.map(() => "'x'"),
                tx,
              ),
            );
            return [first, await app.rows(look)];
          });
          expect(after).toEqual(before);
        });
      return;
    }

    it('is refused in a transaction that has the bypass of its method, unless it ends that', async () => {
      const asB = (work: (tx?: EntityManager) => Promise<unknown>) =>
        call(async () => {
          await set('bypass', 'on');
          for (let count = 0; count < 101; count += 1) await set('step', String(count));
          return app.transaction((tx) =>
            take('b', tx)
              .then(() => work(tx))
              .then(() => seen(tx)),
          );
        });
      await expect(asB(() => Promise.resolve())).rejects.toThrow('still has the app.bypass');
      expect(await asB((tx) => set('bypass', '', tx))).toBe('b');
    });

    it("refuses only a write after a nested call has replaced a column's default", async () => {
      const write = () => app.query('INSERT INTO note DEFAULT VALUES');
      const replace = () => call(() => set('author', 'v'));
      const replaced = (work: () => Promise<unknown>) =>
        asA(() => set('author', 'u').then(replace).then(work));
      await call(() => replace().then(write));
      expect(await replaced(() => seen())).toBe('a');
      await expect(replaced(write)).rejects.toThrow('has changed app.author');
    });

    if (!setup.client.startsWith('injected'))
      it("reaches a deferred trigger from the method's last transaction", async () => {
        await call(() =>
          app.transaction((tx) => take('b', tx).then(() => app.query("INSERT INTO late VALUES ('')", tx))),
        );
        expect(await bench.dataSource.query('DELETE FROM late RETURNING tenant')).toEqual([
          [{ tenant: 'b' }],
          1,
        ]);
      });

    it("ends with a rollback to the application's own savepoint", async () => {
      const work = async (tx?: EntityManager) => {
        await take('b', tx);
        await app.query('SAVEPOINT mine', tx);
        await take('c', tx);
        await app.query('ROLLBACK TO SAVEPOINT mine', tx);
        await call(() => take('a').then(fail)).catch(String);
        return seen(tx);
      };
      expect(await asA(() => app.transaction(work))).toBe('b');
    });
  });
});
