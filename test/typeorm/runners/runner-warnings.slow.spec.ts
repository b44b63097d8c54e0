import { Logger } from '@nestjs/common';
import { afterCommit, outsideLocks } from 'nestjs-distributed-lock';
import type { EntityManager, QueryRunner } from 'typeorm';
import { eventually } from '../../support/eventually';
import { onRunnersOf, tenant, unwrapAll, wrap } from '../tenants/hooks';
import { describeRunners, type Work } from './runner-bench';

type Event = { readonly queryRunner: QueryRunner; readonly manager: EntityManager };
type Insert = Event & { readonly entity: { readonly buyer: string } };

const warn = jest.spyOn(Logger.prototype, 'warn');
const count = (words: string) => warn.mock.calls.filter(([text]) => String(text).includes(words)).length;

afterEach(() => void warn.mockClear());

describeRunners('A transactional call', (bench, isPostgres) => {
  const subscribe = (subscriber: object) => bench.source.subscribers.push(subscriber);
  const save = (buyer: string, manager = bench.source.manager, data?: object) =>
    manager.save('Order', { buyer }, { data });
  const onRunner = (work: (manager: EntityManager) => Promise<unknown>) =>
    bench.transaction(({ manager }) => work(manager));
  const nested = (work: (manager: EntityManager) => Promise<unknown>) => bench.source.transaction(work);
  const inTransaction = (work: Work) => bench.source.transaction(() => bench.call(work));
  async function inRunner(work: Work) {
    let result: unknown;
    await bench.transaction(async (runner) => (result = await bench.call(work, runner)));
    return result;
  }

  afterEach(unwrapAll);

  describe('whose subscriber replaces commitTransaction()', () => {
    const warnings = () => count('has replaced commitTransaction()');
    let sent: string[];
    const publishLater = ({ queryRunner, entity }: Insert) =>
      wrap(queryRunner, 'commitTransaction', (commit: Work) => commit().then(() => sent.push(entity.buyer)));

    beforeEach(() => void (sent = []));

    it.each<[string, Work]>([
      ['a repository', () => save('a')],
      ['a nested transaction', () => nested((manager) => save('a', manager))],
      [
        'a save() with data, beside another runner',
        async () => {
          const other = bench.source.createQueryRunner();
          await save('a', undefined, { user: 1 });
          await other.release();
        },
      ],
    ])('warns once of the lost event of %s', async (_, work) => {
      subscribe({ afterInsert: publishLater });
      await bench.call(work);
      await bench.call(work);
      expect([sent, warnings()]).toEqual([[], 1]);
    });

    it.each<[string, Work]>([
      ['without a lock', () => save('a')],
      ['in a lock without a transaction', () => bench.methods.plain(bench.key, undefined, () => save('a'))],
      ["on the method's own runner", () => bench.call(() => onRunner((manager) => save('a', manager)))],
      ["in the application's transaction", () => inTransaction(() => save('a'))],
      [
        'on a runner that begins after the event',
        () =>
          bench.call(async () => {
            const other = bench.source.createQueryRunner();
            const runner = Object.assign(bench.source.createQueryRunner(), { data: { user: 1 } });
            await bench.write('a', runner.manager);
            await bench.transaction(() => Promise.resolve(), runner);
            await other.release();
          }),
      ],
    ])('is silent if the replacement runs %s', async (_, work) => {
      subscribe({ afterInsert: publishLater });
      await work();
      expect([sent, warnings()]).toEqual([['a'], 0]);
    });

    it.each(['driver', 'data source'])('is silent about a wrapper that the %s has put on', async (maker) => {
      onRunnersOf(maker === 'driver' ? bench.source.driver : bench.source, (runner) =>
        wrap(runner, 'commitTransaction', (commit: Work) => commit().then(() => sent.push('commit'))),
      );
      subscribe({ afterInsert: () => undefined });
      await bench.call(() => save('a').then(() => onRunner((manager) => save('b', manager))));
      expect([sent, warnings()]).toEqual([['commit'], 0]);
    });

    it('publishes after its commit with afterCommit() instead', async () => {
      subscribe({ afterInsert: ({ entity }: Insert) => afterCommit(() => sent.push(entity.buyer)) });
      await bench.call(async () => {
        await save('a');
        await nested((manager) => save('b', manager));
        await onRunner((manager) => save('c', manager));
        expect(sent).toEqual([]);
      });
      await eventually('all are published', () => sent.length === 3);
      expect([sent.sort().join(''), warnings()]).toEqual(['abc', 0]);
    });
  });

  describe('with an inner transaction that changes a setting', () => {
    const warnings = () => count('has changed a setting of the connection');
    const SET = isPostgres ? "SELECT set_config('app.tenant', $1, true)" : 'SET @tenant = ?';
    const set = ({ manager }: Pick<Event, 'manager'>, name = tenant.getStore()) => manager.query(SET, [name]);
    const setOther = (manager: EntityManager) => set({ manager }, 'b');
    const current = (manager = bench.source.manager) =>
      manager
        .query<{ name: string }[]>(
          `SELECT ${isPostgres ? "current_setting('app.tenant', true)" : '@tenant'} AS name`,
        )
        .then(([{ name }]) => name);
    const UPDATE = "UPDATE stock_order\nSET buyer = 'SET @tenant := set_config('";
    const setOnce = (event: Event) =>
      event.queryRunner.data['begun'] ? undefined : ((event.queryRunner.data['begun'] = true), set(event));

    describe.each<[string, (work: Work) => Promise<unknown>]>([
      ['as the outermost', (work) => bench.call(work)],
      ['inside transaction()', inTransaction],
      ['inside a runner', inRunner],
    ])('%s', (_, begin) => {
      /** Resolves to the call's tenant after the work. */
      const tenantAfter = (work: Work) => tenant.run('a', () => begin(() => work().then(() => current())));

      describe.each(['beforeTransactionStart', 'afterTransactionStart'])('and a tenant from %s', (hook) => {
        it.each([
          ['a runner', onRunner],
          ['a nested transaction', nested],
        ])('warns once of %s for a second tenant', async (_, inner) => {
          subscribe({ [hook]: set });
          await tenant.run('b', () => inner(current));
          await tenant.run('a', () =>
            nested((manager) => tenant.run('b', () => manager.transaction(current))),
          );
          expect(warnings()).toBe(0);
          const twice = () => inner(current).then(() => inner(current));
          expect([await tenantAfter(() => tenant.run('b', twice)), warnings()]).toEqual(['b', 1]);
        });
      });

      it("is silent if the hooks repeat the statement of the call's start", async () => {
        subscribe({ afterTransactionStart: set });
        const work = () => onRunner(current).then(() => nested(current));
        expect([await tenantAfter(work), warnings()]).toEqual(['a', 0]);
      });

      it("compares the values in the driver's query objects", async () => {
        const query = () => ({ [isPostgres ? 'text' : 'sql']: SET, values: [tenant.getStore()] }) as never;
        subscribe({ afterTransactionStart: ({ queryRunner }: Event) => queryRunner.query(query()) });
        const work = () => onRunner(current).then(() => nested(current));
        expect([await tenantAfter(work), warnings()]).toEqual(['a', 0]);
        expect([await tenantAfter(() => tenant.run('b', () => nested(current))), warnings()]).toEqual([
          'b',
          1,
        ]);
      });

      it('is silent if the library restores the setting', async () => {
        subscribe({ afterTransactionStart: setOnce });
        const work = () =>
          bench.transaction(async (runner) => {
            await set(runner, 'c');
            await bench.call(() => set(bench.source, 'd'), runner);
          });
        expect([await tenantAfter(() => tenant.run('b', work)), warnings()]).toEqual(['a', 0]);
      });

      it('is silent if the method itself sets the tenant', async () => {
        const work = () => set(bench.source).then(() => onRunner((manager) => manager.query(UPDATE)));
        expect([await tenantAfter(work), warnings()]).toEqual(['a', 0]);
      });

      it('keeps its tenant if that transaction is in outsideLocks()', async () => {
        subscribe({ afterTransactionStart: set });
        const seen: string[] = [];
        const work = async () => {
          for (const inner of [onRunner, nested])
            await outsideLocks(() =>
              tenant.run('b', () => inner(async (own) => seen.push(await current(own)))),
            );
        };
        expect([await tenantAfter(work), seen, warnings()]).toEqual(['a', ['b', 'b'], 0]);
      });
    });

    it.each<[string, Work]>([
      ['a nested locked call', () => bench.call(() => set(bench.source, 'b'))],
      [
        'a runner before its begin',
        async () => {
          const runner = bench.source.createQueryRunner();
          await set(runner, 'b');
          await bench.transaction(() => current(), runner);
        },
      ],
      [
        'the end hook of a nested transaction',
        () => {
          subscribe({ afterTransactionCommit: (event: Event) => set(event, 'b') });
          return nested(current);
        },
      ],
      [
        'the rollback hook of a nested transaction',
        () => {
          subscribe({ afterTransactionRollback: (event: Event) => set(event, 'b') });
          return expect(nested(() => Promise.reject(new RangeError()))).rejects.toThrow(RangeError);
        },
      ],
      [
        'a runner after its commit',
        async () => {
          const runner = bench.source.createQueryRunner();
          await runner.startTransaction();
          await runner.commitTransaction();
          await set(runner, 'b');
          await runner.release();
        },
      ],
    ])('warns of a tenant from %s', async (_, work) => {
      expect([await bench.call(() => work().then(() => current())), warnings()]).toEqual(['b', 1]);
    });

    it("warns of a nested transaction on its caller's runner", async () => {
      await bench.transaction((outer) =>
        bench.call(() => bench.transaction(({ manager }) => setOther(manager), outer), outer),
      );
      expect(warnings()).toBe(1);
    });

    it('warns of a setting that the library leaves, beside one that it restores', async () => {
      subscribe({ afterTransactionStart: setOnce });
      const other = `SET ${isPostgres ? 'LOCAL app.role' : '@role'} = 'admin'`;
      await tenant.run('a', () => bench.call(() => onRunner((manager) => manager.query(other))));
      expect(warnings()).toBe(1);
    });

    it.each(
      isPostgres
        ? [
            "/* traced */ set local app.tenant = 'b'",
            "SELECT now(), set_config('app.' || 'tenant', 'b', false)",
            'SELECT 1; RESET ROLE',
            "DO $$ BEGIN SET LOCAL app.tenant = 'b'; END $$",
          ]
        : [
            "/* traced */ set session time_zone = '+01:00'",
            "SELECT @tenant := 'b'",
            "SELECT 'b' INTO @tenant",
          ],
    )('warns of %s', async (sql) => {
      await bench.call(() => nested((manager) => manager.query(sql)));
      expect(warnings()).toBe(1);
    });

    if (isPostgres)
      it('is silent about SET TRANSACTION, which ends with the savepoint', async () => {
        await bench.call(() => nested((manager) => manager.query('SET TRANSACTION READ ONLY')));
        expect(warnings()).toBe(0);
      });

    it('restores the setting although a wrapper of startTransaction() does more than set one', async () => {
      onRunnersOf(bench.source.driver, (runner) =>
        wrap(runner, 'startTransaction', (start: Work) => start().then(() => runner.query(UPDATE))),
      );
      subscribe({ afterTransactionStart: setOnce });
      const seen: string[] = [];
      const work = async () => {
        await tenant.run('b', () => onRunner(async (own) => seen.push(await current(own))));
        seen.push(await current());
      };
      await tenant.run('a', () => bench.call(work));
      expect([seen, warnings()]).toEqual([['b', 'a'], 0]);
    });

    it('is silent in a lock without a transaction', async () => {
      const work = () =>
        bench.transaction((runner) =>
          bench.methods.plain(bench.key, runner, () => runner.manager.transaction(setOther)),
        );
      await bench.methods.plain(bench.key, undefined, work);
      expect(warnings()).toBe(0);
    });

    it('runs a wrapper of startTransaction() for a runner only in outsideLocks()', async () => {
      onRunnersOf(bench.source.driver, (runner) =>
        wrap(runner, 'startTransaction', (start: Work) => start().then(() => set(runner))),
      );
      const seen: string[] = [];
      const work = () => tenant.run('b', () => onRunner(async (own) => seen.push(await current(own))));
      await tenant.run('a', () => bench.call(() => work().then(() => outsideLocks(work))));
      expect([seen, warnings()]).toEqual([['a', 'b'], 0]);
    });

    it("is silent if a wrapper has sent the same statement at the call's start", async () => {
      onRunnersOf(bench.source.driver, (runner) =>
        wrap(runner, 'startTransaction', (start: Work) => start().then(() => set(runner, 'b'))),
      );
      expect([await bench.call(() => nested(setOther).then(() => current())), warnings()]).toEqual(['b', 0]);
    });
  });

  describe('with an outbox that waits for depth 1', () => {
    const warnings = () => count('has read transactionDepth');
    // The name hides the depth, as after a minifier.
    const n = (runner: QueryRunner) => Reflect.get(runner, 'transactionDepth') === 1;
    const rowsOf = ({ data }: QueryRunner) =>
      ((data['outbox'] ??= { byTable: { order: [] } }) as { byTable: { order: string[] } }).byTable.order;
    const write = async ({ queryRunner, manager }: Event) => {
      for (const buyer of rowsOf(queryRunner).splice(0)) await bench.write(`sent ${buyer}`, manager);
    };
    const afterInsert = ({ queryRunner, entity }: Insert) =>
      void (entity.buyer.startsWith('sent') || rowsOf(queryRunner).push(entity.buyer));
    const hidden = {
      afterInsert,
      beforeTransactionCommit: (event: Event) => (n(event.queryRunner) ? write(event) : undefined),
    };
    const saveTwo = (inner: typeof nested | typeof onRunner) => async () => {
      for (const buyer of 'ab') await inner((manager) => save(buyer, manager));
    };
    async function rollBackThird(inner: typeof nested | typeof onRunner) {
      await saveTwo(inner)();
      const failing = inner((manager) => save('c', manager).then(() => Promise.reject(new RangeError())));
      await expect(failing).rejects.toThrow(RangeError);
    }
    const ALL = ['a', 'b', 'sent a', 'sent b'];

    /** Copies its rows at each savepoint, and takes that copy again at a rollback. */
    class SavepointOutbox {
      afterInsert = afterInsert;

      afterTransactionStart({ queryRunner }: Event) {
        if (!n(queryRunner)) this.copiesOf(queryRunner).push([...rowsOf(queryRunner)]);
      }

      beforeTransactionCommit(event: Event) {
        return Reflect.get(event.queryRunner, 'transactionDepth') === 1 ? write(event) : undefined;
      }

      afterTransactionCommit({ queryRunner }: Event) {
        this.copiesOf(queryRunner).pop();
      }

      afterTransactionRollback({ queryRunner }: Event) {
        const kept = queryRunner.isTransactionActive ? this.copiesOf(queryRunner).pop() : [];
        rowsOf(queryRunner).splice(0, Infinity, ...(kept ?? []));
      }

      private copiesOf({ data }: QueryRunner) {
        return (data['copies'] ??= []) as string[][];
      }
    }

    it("warns once if it misses the rows in a runner's own data", async () => {
      subscribe(hidden);
      await bench.call(saveTwo(onRunner));
      expect([await bench.stored(), warnings()]).toEqual([['a', 'b'], 1]);
    });

    it('gets all rows with transaction() instead of the runners', async () => {
      subscribe(hidden);
      await bench.call(saveTwo(nested));
      expect([await bench.stored(), warnings()]).toEqual([ALL, 0]);
    });

    it.each<[string, object, Work]>([
      ['without a lock', hidden, saveTwo(onRunner)],
      ['if the runners share their data', new SavepointOutbox(), () => bench.call(saveTwo(onRunner))],
      [
        'if the hook ignores the depth',
        { afterInsert, beforeTransactionCommit: write },
        () => bench.call(saveTwo(onRunner)),
      ],
    ])('is silent %s', async (_, subscriber, work) => {
      subscribe(subscriber);
      await work();
      expect([await bench.stored(), warnings()]).toEqual([ALL, 0]);
    });

    it('needs no depth if it writes each row through event.manager', async () => {
      subscribe({
        afterInsert: ({ entity: { buyer }, manager }: Insert) =>
          buyer.startsWith('sent') ? undefined : bench.write(`sent ${buyer}`, manager),
      });
      await bench.call(() => rollBackThird(onRunner));
      expect(await bench.stored()).toEqual(ALL);
    });

    it.each([
      ['loses rows at the rollback of a runner, with a warning', onRunner, ['a', 'b'], 1],
      ['keeps its rows at the rollback of a transaction()', nested, ALL, 0],
    ])('%s', async (_, inner, stored, warned) => {
      subscribe(new SavepointOutbox());
      await bench.call(() => rollBackThird(inner));
      expect([await bench.stored(), count('shares queryRunner.data')]).toEqual([stored, warned]);
    });
  });
});
