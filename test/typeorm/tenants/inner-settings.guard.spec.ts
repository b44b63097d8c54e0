/** A setting ends with the inner transaction that has made it. What can't be put back is refused. */
import { Logger } from '@nestjs/common';
import { outsideLocks } from 'nestjs-distributed-lock';
import type { EntityManager, QueryRunner } from 'typeorm';
import { describeRunners, type Work } from '../runners/runner-bench';
import { onRunnersOf, tenant, unwrapAll, wrap } from './hooks';

type Event = { readonly queryRunner: QueryRunner; readonly manager: EntityManager };
type Inner = (work: (manager: EntityManager) => Promise<unknown>) => Promise<unknown>;

const warn = jest.spyOn(Logger.prototype, 'warn');

afterEach(() => void warn.mockClear());

describeRunners('A tenant in a transactional call', (bench, isPostgres) => {
  const SET = isPostgres ? "SELECT set_config('app.tenant', $1, true)" : 'SET @tenant = ?';
  const READ = `SELECT ${isPostgres ? "current_setting('app.tenant', true)" : '@tenant'} AS name`;
  const REFUSAL = 'Send it after await queryRunner.startTransaction()';
  const subscribe = (subscriber: object) => bench.source.subscribers.push(subscriber);
  const set = ({ manager }: Pick<Event, 'manager'>, name = tenant.getStore()) => manager.query(SET, [name]);
  const current = (manager = bench.source.manager) =>
    manager.query<{ name: string }[]>(READ).then(([{ name }]) => name);
  const onRunner: Inner = (work) => bench.transaction(({ manager }) => work(manager));
  const nested: Inner = (work) => bench.source.transaction(work);
  const INNER = [
    ['a runner', onRunner],
    ['transaction()', nested],
  ] as const;
  const setInWrapper = () =>
    onRunnersOf(bench.source.driver, (runner) =>
      wrap(runner, 'startTransaction', (start: Work) => start().then(() => set(runner))),
    );

  async function inRunner(work: Work) {
    let result: unknown;
    await bench.transaction(async (runner) => (result = await bench.call(work, runner)));
    return result;
  }

  /** The tenant that an inner transaction of `b` has. */
  async function seenIn(inner: Inner) {
    let seen: string | undefined;
    await tenant.run('b', () => inner(async (manager) => (seen = await current(manager))));
    return seen;
  }

  afterEach(unwrapAll);

  describe.each<[string, (work: Work) => Promise<unknown>]>([
    ['that is outermost', (work) => bench.call(work)],
    ['inside transaction()', (work) => bench.source.transaction(() => bench.call(work))],
    ['inside a runner', inRunner],
  ])('%s', (_, begin) => {
    /** Resolves to the result of the work, and the call's tenant after it. */
    const callAsA = (work: Work) => tenant.run('a', () => begin(async () => [await work(), await current()]));

    it.each(INNER)('ends with %s, if a subscriber has set it', async (_, inner) => {
      subscribe({ afterTransactionStart: set });
      expect(await callAsA(() => seenIn(inner))).toEqual(['b', 'a']);
    });

    it.each(INNER)('ends with %s, if a wrapper of startTransaction() has set it', async (_, inner) => {
      setInWrapper();
      expect(await callAsA(() => seenIn(inner))).toEqual(['b', 'a']);
    });

    it.each(INNER)('ends with %s, if the method has set it', async (_, inner) => {
      const work = () =>
        set(bench.source).then(() =>
          seenIn((look) => inner((manager) => set({ manager }).then(() => look(manager)))),
        );
      expect(await callAsA(work)).toEqual(['b', 'a']);
    });

    it.each(INNER)('is refused if beforeTransactionStart changes it for %s', async (_, inner) => {
      subscribe({ beforeTransactionStart: set });
      let refusal: unknown;
      const work = () =>
        bench.write('row').then(() => seenIn(inner).catch((error: unknown) => (refusal = error)));
      await expect(callAsA(work)).rejects.toThrow();
      expect([String(refusal), await bench.stored()]).toEqual([expect.stringContaining(REFUSAL), []]);
    });

    it.each(INNER)('may be repeated by beforeTransactionStart for %s', async (_, inner) => {
      subscribe({ beforeTransactionStart: (event: Event) => set(event, 'a') });
      const work = () => set(bench.source).then(() => seenIn(inner));
      expect(await callAsA(work)).toEqual(['a', 'a']);
    });

    it("ends with its transaction if it came in the driver's query object", async () => {
      const query = () => ({ [isPostgres ? 'text' : 'sql']: SET, values: [tenant.getStore()] }) as never;
      subscribe({ afterTransactionStart: ({ queryRunner }: Event) => queryRunner.query(query()) });
      expect(await callAsA(() => seenIn(nested))).toEqual(['b', 'a']);
    });

    it('is hidden from a repository beside its open runner', async () => {
      subscribe({ afterTransactionStart: set });
      expect(await callAsA(() => seenIn((work) => onRunner(() => work(bench.source.manager))))).toEqual([
        'a',
        'a',
      ]);
    });

    it.each(INNER)('of %s in outsideLocks() is its own', async (_, inner) => {
      subscribe({ afterTransactionStart: set });
      expect(await callAsA(() => outsideLocks(() => seenIn(inner)))).toEqual(['b', 'a']);
    });
  });

  describe('that the method has set', () => {
    const callAsA = (work: Work) =>
      bench.call(async () => {
        await set(bench.source, 'a');
        await bench.write('row');
        await work();
        return current();
      });

    it('is back after an inner setting of the session', async () => {
      const sql = `SET ${isPostgres ? 'app.tenant' : '@tenant'} = 'b'`;
      expect(await callAsA(() => nested((manager) => manager.query(sql)))).toBe('a');
    });

    it('is not reset by the rollback hook of an inner transaction', async () => {
      subscribe({ afterTransactionRollback: (event: Event) => set(event, '') });
      expect(await callAsA(() => nested(() => Promise.reject(new RangeError())).catch(String))).toBe('a');
    });

    it('may be replaced by the method', async () => {
      expect(await callAsA(() => set(bench.source, 'b'))).toBe('b');
    });

    it('fails the call if a runner replaces it before its begin', async () => {
      const work = async () => {
        const runner = bench.source.createQueryRunner();
        await set(runner, 'b');
        await runner.startTransaction().catch(() => undefined);
      };
      await expect(callAsA(work)).rejects.toThrow(REFUSAL);
      expect(await bench.stored()).toEqual([]);
    });

    it('fails the call if a runner replaces it after its commit', async () => {
      const work = async () => {
        const runner = bench.source.createQueryRunner();
        await runner.startTransaction();
        await runner.commitTransaction();
        await set(runner, 'b').catch(() => undefined);
      };
      await expect(callAsA(work)).rejects.toThrow(REFUSAL);
      expect(await bench.stored()).toEqual([]);
    });

    if (!isPostgres) return;
    const callAsB = () => bench.call(() => set(bench.source, 'b'));

    it.each<[string, Work]>([
      ['the method sets it again', () => callAsB().then(() => set(bench.source, 'a'))],
      ['it sets it back', () => bench.call(() => set(bench.source, 'b').then(() => set(bench.source, 'a')))],
      ['it sets the same', () => bench.call(() => set(bench.source, 'a'))],
      ['it uses its own transaction', () => bench.call(() => nested((manager) => set({ manager }, 'b')))],
      [
        'it fails',
        () =>
          bench.call(() => set(bench.source, 'b').then(() => Promise.reject(new RangeError()))).catch(String),
      ],
    ])('serves after a nested call if %s', async (_, work) => {
      expect(await callAsA(work)).toBe('a');
    });
  });

  it('is set by a wrapper whose writes and isolation level count only once', async () => {
    onRunnersOf(bench.source.driver, (runner) =>
      wrap(runner, 'startTransaction', async (start: (level: string) => Promise<void>) => {
        await runner.connect();
        await start('READ COMMITTED');
        await runner.query("INSERT INTO stock_order (buyer) VALUES ('start')");
        await set(runner);
      }),
    );
    const work = async () => [await seenIn(nested), bench.connectionsInUse];
    expect([await tenant.run('a', () => bench.call(work)), await bench.stored()]).toEqual([
      ['b', 1],
      ['start'],
    ]);
  });

  it('is set by a wrapper that needs the answers of its statements', async () => {
    const answers: unknown[][] = [];
    onRunnersOf(bench.source.driver, (runner) =>
      wrap(runner, 'startTransaction', async (start: Work) => {
        await start();
        answers.push(await runner.manager.query<unknown[]>("SELECT char_length('a') AS n"));
      }),
    );
    await bench.call(() => nested(current));
    expect(answers.map((rows) => rows.length)).toEqual([1, 1]);
  });

  it('fails with its refusal if a catch rolls back the refused begin', async () => {
    subscribe({ beforeTransactionStart: set });
    const work = async () => {
      const runner = bench.source.createQueryRunner();
      await tenant.run('b', () => runner.startTransaction()).catch(() => runner.rollbackTransaction());
    };
    await expect(tenant.run('a', () => bench.call(work))).rejects.toThrow(REFUSAL);
  });

  it('is set by no wrapper that waits for the commit too', async () => {
    let open = 0;
    onRunnersOf(bench.source.driver, (runner) => {
      wrap(runner, 'startTransaction', (start: Work) => ((open += 1), start()));
      wrap(runner, 'commitTransaction', (commit: Work) => ((open -= 1), commit()));
    });
    await bench.call(() => nested(current).then(() => onRunner(current)));
    expect(open).toBe(0);
  });

  it('is left alone in a lock without a transaction', async () => {
    const setInside = (runner: QueryRunner) => runner.manager.transaction((manager) => set({ manager }, 'b'));
    await bench.transaction(async (runner) => {
      await set(runner, 'a');
      await bench.methods.plain(bench.key, runner, () => setInside(runner));
      expect(await current(runner.manager)).toBe('b');
    });
  });

  it("causes a warning if it can't be put back", async () => {
    const sql = isPostgres ? 'SET CONSTRAINTS ALL DEFERRED' : "SET SESSION time_zone = '+01:00'";
    await bench.call(() => nested((manager) => manager.query(sql)));
    expect(warn).toHaveBeenCalledWith(expect.stringContaining("can't put back"));
  });
});
