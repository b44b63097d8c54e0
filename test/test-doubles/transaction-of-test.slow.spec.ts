import { AsyncLocalStorage } from 'node:async_hooks';
import { Test, type TestingModule } from '@nestjs/testing';
import { afterCommit, LockModule, LockService, memoryLock, outsideLocks } from 'nestjs-distributed-lock';
import { replaceLocks, type TestLocks } from 'nestjs-distributed-lock/testing';
import { typeormTransactions } from 'nestjs-distributed-lock/typeorm';
import { DataSource, type QueryRunner } from 'typeorm';
import { eventually } from '../support/eventually';
import { describeOnDatabases, outcome } from '../support/typeorm/lock-bench';
import { Order } from '../support/typeorm/stock.entity';
import { gate, times } from '../typeorm/tenants/application';

/** Each request of a test has an async context of its own. */
const asRequest = AsyncLocalStorage.snapshot();

describeOnDatabases('transaction: true under replaceLocks()', (bench, isPostgres) => {
  let source: DataSource, app: TestingModule, locks: TestLocks;
  const fail = () => Promise.reject(new Error('failed'));
  const call = (key: string, work: () => Promise<unknown>) =>
    app.get(LockService).run(key, work, { transaction: true });
  const request = (key: string, work: () => Promise<unknown>) => asRequest(() => outcome(call(key, work)));
  const save = (buyer: string) => source.getRepository(Order).save({ buyer });
  const stored = async () =>
    (await source.manager.find(Order))
      .map(({ buyer }) => buyer)
      .sort()
      .join();

  beforeEach(async () => {
    source = await bench.openDataSource();
    const builder = Test.createTestingModule({
      imports: [LockModule.forRoot({ strategy: memoryLock(), transactions: typeormTransactions() })],
      providers: [{ provide: DataSource, useValue: source }],
    });
    locks = replaceLocks(builder);
    app = await (await builder.compile()).init();
  });

  it('has a connection per call if the test has no transaction', async () => {
    const seen: string[] = [];
    await request('a', () =>
      save('a')
        .then(() => request('b', async () => seen.push(await stored())))
        .then(fail),
    );
    await app.close();
    expect(seen).toEqual(['']);
  });

  describe.each(['on the manager', 'from each createQueryRunner()'])("with the test's runner %s", (way) => {
    let runner: QueryRunner;

    beforeEach(async () => {
      runner = source.createQueryRunner();
      if (way === 'on the manager') {
        Object.assign(source.manager, { queryRunner: runner });
      } else {
        jest.spyOn(runner, 'release').mockResolvedValue();
        jest.spyOn(DataSource.prototype, 'createQueryRunner').mockReturnValue(runner);
      }
      await runner.startTransaction();
      await save('seed');
    });

    afterEach(async () => {
      if (runner.isTransactionActive) await runner.rollbackTransaction();
      jest.restoreAllMocks();
      await runner.release();
      await app.close();
      expect((await bench.dataSource.createQueryBuilder().delete().from(Order).execute()).affected).toBe(0);
    });

    it('undoes only a failed call, however it writes', async () => {
      const writeAll = async () => {
        await save('a');
        await source.query("INSERT INTO stock_order (buyer) VALUES ('b')");
        await source.transaction((manager) => manager.save(Order, { buyer: 'c' }));
        await source.createQueryRunner().manager.insert(Order, { buyer: 'd' });
        await outcome(call('inner', () => save('x').then(fail)));
      };
      const ends = [await request('key', writeAll), await request('key', () => writeAll().then(fail))];
      expect([...ends, await stored()]).toEqual(['fine', 'failed', 'a,b,c,d,seed']);
    });

    it('undoes the failed one of several parallel calls', async () => {
      await times(3, (index) =>
        request(`key:${index}`, () => save(`${index}`).then(() => index === 1 && fail())),
      );
      expect(await stored()).toBe('0,2,seed');
    });

    const writes: Record<string, (buyer: string) => Promise<unknown>> = {
      'a read and a save': (buyer) => stored().then(() => save(buyer)),
      'a read beside a save': (buyer) => Promise.all([stored(), save(buyer)]),
      'a transaction': (buyer) => source.transaction((manager) => manager.save(Order, { buyer })),
      'a nested call': (buyer) => call(`inner:${buyer}`, () => save(buyer)),
      "a runner's manager": (buyer) => source.createQueryRunner().manager.insert(Order, { buyer }),
      'a runner': async (buyer) => {
        const own = source.createQueryRunner();
        await own.startTransaction();
        await own.manager.save(Order, { buyer });
        await own.commitTransaction();
      },
      "the driver's connection": async (buyer) => {
        const client = (await source.createQueryRunner().connect()) as {
          query(sql: string, done: unknown): void;
        };
        await new Promise((done) =>
          client.query(`INSERT INTO stock_order (buyer) VALUES ('${buyer}')`, done),
        );
      },
    };

    it.each(Object.keys(writes))(
      'undoes the failed ones of parallel calls that begin with %s',
      async (name) => {
        const ends = await times(4, (index) =>
          request(`key:${index}`, () =>
            writes[name](`${index}`)
              .then(stored)
              .then(() => index % 2 === 1 && fail()),
          ),
        );
        expect([...ends, await stored()]).toEqual(['fine', 'failed', 'fine', 'failed', '0,2,seed']);
      },
    );

    it("keeps what other code wrote before a failed call's first write", async () => {
      await request('a', async () => {
        await stored();
        await source.createQueryRunner().manager.count(Order);
        await outsideLocks(() => save('audit'));
        await asRequest(() => source.transaction((manager) => manager.save(Order, { buyer: 'beside' })));
        await request('b', () => save('call'));
        await save('x').then(fail);
      });
      expect(await stored()).toBe('audit,beside,call,seed');
    });

    it('gives a call its savepoint beside one that has only read', async () => {
      await request('a', () => stored().then(() => request('b', () => save('x').then(fail))));
      expect(await stored()).toBe('seed');
    });

    it('lets the test go on after a failed read', async () => {
      await request('key', () => source.manager.query('SELECT missing FROM stock_order'));
      expect(await stored()).toBe('seed');
    });

    it("leaves the test's runner as it was", async () => {
      const methods = () => ['query', 'stream', 'connect'].map((name): unknown => Reflect.get(runner, name));
      const before = methods();
      await request('key', () => save('a'));
      expect(methods().filter((method) => !before.includes(method))).toEqual([]);
    });

    it('undoes a write that the failed call has not awaited', async () => {
      await request('key', () => Promise.all([stored().then(() => save('x')), fail()]));
      expect(await stored()).toBe('seed');
    });

    it('ends a call that has started polling loops', async () => {
      let isOver = false;
      let loops: Promise<unknown> | undefined;
      const end = await request('key', async () => {
        loops = times(2, async () => {
          while (!isOver) await runner.query('SELECT 1');
        });
      });
      isOver = true;
      await loops;
      expect(end).toBe('fine');
    });

    it('undoes a write after the loss of the lock', async () => {
      const ended = gate();
      await request('key', async () => {
        await locks.makeLost('key');
        await stored()
          .then(() => save('x'))
          .finally(ended.open);
      });
      await ended.opened;
      await eventually('the call is undone', async () => (await stored()) === 'seed');
    });

    it('keeps what a subscriber writes after the rollback', async () => {
      source.subscribers.push({ afterTransactionRollback: () => save('hook') });
      await request('key', () => save('x').then(fail));
      source.subscribers.pop();
      expect(await stored()).toBe('hook,seed');
    });

    it.each([
      ['beforeTransactionCommit', 'seed'],
      ['afterTransactionCommit', 'a,seed'],
    ])('stores what production would if %s throws', async (hook, rows) => {
      source.subscribers.push({ [hook]: fail });
      await expect(call('key', () => save('a'))).rejects.toThrow('failed');
      expect(await stored()).toBe(rows);
    });

    it('runs afterCommit(), and frees nested locks, when the call ends', async () => {
      let hasRun = false;
      await request('outer', () =>
        call('inner', () => save('a').then(() => afterCommit(() => (hasRun = true)))),
      );
      await eventually('its work has run', () => hasRun);
      expect(await request('inner', () => save('b'))).toBe('fine');
    });

    it("keeps the test's rows when a lock is lost", async () => {
      const end = await request('key', () => save('a').then(() => locks.makeLost('key')));
      await eventually('the call is undone', async () => (await stored()) === 'seed');
      expect(end).toBe('LOCK_LOST');
    });

    it('tells subscribers a final commit, also after parallel transactions', async () => {
      const active: boolean[] = [];
      source.subscribers.push({
        afterTransactionCommit: ({ queryRunner }) => void active.push(queryRunner.isTransactionActive),
      });
      await request('key', () =>
        times(2, () => source.transaction((manager) => manager.save(Order, { buyer: 'a' }))),
      );
      expect([active.length, active.at(-1), await stored()]).toEqual([3, false, 'a,a,seed']);
    });

    if (way === 'on the manager') {
      it("keeps a runner of the method from committing the test's transaction", async () => {
        await call('key', async () => {
          const own = source.createQueryRunner();
          await own.manager.save(Order, { buyer: 'a' });
          await expect(own.commitTransaction()).rejects.toThrow('Transaction is not started');
        });
        expect([runner.isTransactionActive, await stored()]).toEqual([true, 'a,seed']);
      });
    }

    it('lets one call wait for another', async () => {
      await request('a', () => save('a').then(() => request('b', () => save('b'))));
      expect(await stored()).toBe('a,b,seed');
    });

    it('leaves no row if the test ends during a call', async () => {
      const [written, ended] = [gate(), gate()];
      const calling = request('key', () =>
        save('a')
          .then(written.open)
          .then(() => ended.opened),
      );
      await written.opened;
      await runner.rollbackTransaction();
      ended.open();
      expect([await calling, await stored()]).toEqual(['fine', '']);
    });

    if (isPostgres) {
      it('undoes a SELECT that writes through a function', async () => {
        await source.manager.query(`CREATE FUNCTION pg_temp.sell() RETURNS int LANGUAGE sql
          AS $$ INSERT INTO stock_order (buyer) VALUES ('x') RETURNING 1 $$`);
        const sell = () => source.manager.query('SELECT buyer, pg_temp.sell() FROM stock_order');
        expect([await request('key', () => sell().then(fail)), await stored()]).toEqual(['failed', 'seed']);
      });

      it("gives each call its start hook's tenant and temporary table", async () => {
        const tenant = new AsyncLocalStorage<number>();
        source.subscribers.push({
          async afterTransactionStart({ queryRunner }) {
            await queryRunner.query("SELECT set_config('app.tenant', $1, true)", [tenant.getStore()]);
            await queryRunner.query('CREATE TEMP TABLE "Actor" ON COMMIT DROP AS SELECT 1');
          },
        });
        const read = () => source.manager.query(`SELECT current_setting('app.tenant') AS id FROM "Actor"`);
        const seen = await times(3, (id) => asRequest(() => tenant.run(id, () => call(`key:${id}`, read))));
        expect(seen.flat()).toEqual([{ id: '0' }, { id: '1' }, { id: '2' }]);
      });

      it('lets the test write after a read-only call', async () => {
        await call('key', () => source.query('SET TRANSACTION READ ONLY'));
        await save('a');
        expect(await stored()).toBe('a,seed');
      });

      it('fails a call that has caught a failed statement', async () => {
        await expect(
          call('key', () => save('a').then(() => outcome(source.query('SELECT 1 / 0')))),
        ).rejects.toThrow(/aborted|a query failed in its transaction|division by zero/);
        expect(await stored()).toBe('seed');
      });
    }
  });
});
