import type { QueryRunner } from 'typeorm';
import { onRunnersOf, tenant, unwrapAll } from '../tenants/hooks';
import { addBuses, BUSES, unitOfWork } from './event-buses';
import { describeRunners, type Work } from './runner-bench';

interface Data {
  begun?: boolean;
  tenant?: string | number;
  request?: { tenant: string };
  level: number;
  open: number;
  stack: string[];
  scope: { count: number };
  events?: string[];
}
type Event = { queryRunner: QueryRunner };
const dataOf = ({ queryRunner }: Event) => queryRunner.data as Data;

/** Each says whether a start is the first on its connection. */
const FLAGS: Record<string, (data: Data) => unknown> = {
  'a flag': (data) => !data.begun && (data.begun = true),
  'the tenant': (data) => !data.tenant && (data.tenant = tenant.getStore()),
  'an object': (data) => !('request' in data) && (data.request = { tenant: 'a' }),
  'a level': (data) => (data.level = (data.level ?? 0) + 1) === 1,
};

/** Each counts a start and an end, and returns the number of open transactions. */
const COUNTS: Record<string, ((data: Data) => number)[]> = {
  'a level': [(data) => (data.level = (data.level ?? 0) + 1), (data) => --data.level],
  'another number': [(data) => (data.open = (data.open ?? 0) + 1), (data) => --data.open],
  'a stack': [(data) => (data.stack ??= []).push('open'), ({ stack }) => (stack.pop(), stack.length)],
  'an object': [(data) => ++(data.scope ??= { count: 0 }).count, (data) => --data.scope.count],
};

describeRunners('Hooks that keep their state in data', (bench, isPostgres) => {
  const set = ({ queryRunner }: Event, name = tenant.getStore()) =>
    queryRunner.query(`SET ${isPostgres ? 'app.tenant' : '@tenant'} = '${name}'`);
  const setOnce = (event: Event) => (FLAGS['a flag'](dataOf(event)) ? set(event) : undefined);
  const current = (runner?: QueryRunner) =>
    (runner ?? bench.source).manager
      .query<{ name: string }[]>(
        `SELECT ${isPostgres ? "current_setting('app.tenant', true)" : '@tenant'} AS name`,
      )
      .then(([{ name }]) => String(name));
  const save = (buyer: string, manager = bench.source.manager) => manager.save('Order', { buyer });
  const commit = (buyer: string) =>
    unitOfWork.run([], () => bench.transaction(({ manager }) => save(buyer, manager)));
  const rollBack = (buyer?: string) =>
    expect(
      unitOfWork.run([], () =>
        bench.transaction(async ({ manager }) => {
          if (buyer !== undefined) await save(buyer, manager);
          throw new RangeError();
        }),
      ),
    ).rejects.toThrow(RangeError);
  const afterInsert = (event: Event & { entity: { buyer: string } }) =>
    void (dataOf(event).events ??= []).push(event.entity.buyer);

  async function importAll() {
    await save('0');
    await commit('a');
    await rollBack('b');
    await commit('c');
  }

  afterEach(unwrapAll);

  it('lose no event if they store a value without looking for it', async () => {
    const sent: string[] = [];
    bench.source.subscribers.push(BUSES['a list that the end deletes'](sent), {
      afterTransactionStart: (event) => ((dataOf(event).tenant = 1), event.queryRunner.query('SELECT now()')),
    });
    await bench.call(importAll);
    expect(sent.sort().join('')).toBe('0ac');
  });

  describe.each<[string, (work: Work) => Promise<unknown>]>([
    ['in an outermost call', (work) => bench.call(work)],
    ['in a call inside transaction()', (work) => bench.source.transaction(() => bench.call(work))],
  ])('%s', (_, begin) => {
    const call = (work: Work) => tenant.run('a', () => unitOfWork.run([], () => begin(work)));

    it('leave the call its tenant, and publish every event', async () => {
      for (const [guard, isFirst] of Object.entries(FLAGS)) {
        await bench.clear();
        bench.source.subscribers.push({
          afterTransactionStart: (event) => (isFirst(dataOf(event)) ? set(event) : undefined),
        });
        const published = addBuses(bench.source.subscribers);
        expect([guard, await call(() => tenant.run('other', importAll).then(() => current()))]).toEqual([
          guard,
          'a',
        ]);
        for (const [bus, sent] of Object.entries(published()))
          expect([guard, bus, sent.join('')]).toEqual([guard, bus, '0ac']);
      }
    });

    it.each(['before', 'after'])('keep the tenant until %s the outermost end, by any count', async (when) => {
      for (const [count, [up, down]] of Object.entries(COUNTS)) {
        await bench.clear();
        const sent: string[] = [];
        async function end(event: Event) {
          if (down(dataOf(event)) > 0) return;
          sent.push(...(dataOf(event).events ?? []));
          await set(event, '');
        }
        bench.source.subscribers.push({
          afterTransactionStart: (event) => (up(dataOf(event)) === 1 ? set(event) : undefined),
          afterInsert,
          [`${when}TransactionCommit`]: end,
          [`${when}TransactionRollback`]: end,
        });
        const last = await call(async () => {
          await commit('a');
          await commit('b');
          await rollBack();
          await save('c');
          return current();
        });
        expect([count, last, sent.join(''), await current()]).toEqual([count, 'a', 'abc', '']);
      }
    });

    it("give a runner its own tenant, which its rollback hook can't replace", async () => {
      const seen: string[] = [];
      const look = async (runner?: QueryRunner) => void seen.push(await current(runner));
      bench.source.subscribers.push({
        afterTransactionStart: setOnce,
        afterTransactionRollback: (event) => set(event, 'log').then(() => look(event.queryRunner)),
      });
      await call(async () => {
        for (const end of ['commitTransaction', 'rollbackTransaction'] as const) {
          const runner = bench.source.createQueryRunner();
          await tenant.run('b', () => runner.startTransaction());
          await look(runner);
          await runner[end]();
          await look();
          await runner.release();
        }
      });
      expect(seen).toEqual(['b', 'a', 'b', 'a', 'a']);
    });

    it('leave the call its tenant after a refused or parallel begin', async () => {
      const seen: string[] = [];
      bench.source.subscribers.push({
        async afterTransactionStart(event) {
          if (FLAGS['the tenant'](dataOf(event))) await set(event);
          if (tenant.getStore() === 'd') throw new RangeError();
        },
        afterTransactionCommit: async (event) =>
          void (dataOf(event).tenant === 'a' && seen.push(await current(event.queryRunner))),
      });
      await call(async () => {
        await Promise.allSettled([...'bcd'].map((name) => tenant.run(name, () => commit(name))));
        seen.push(await current());
      });
      expect(seen).toEqual(['a', 'a']);
    });

    it('let a runner roll back beside a query hook that sets the tenant', async () => {
      bench.source.subscribers.push({
        afterTransactionStart: setOnce,
        beforeQuery: (event) => (/^SELECT (cur|@)/.test(event.query) ? set(event) : undefined),
      });
      await call(importAll);
      expect(await bench.stored()).toEqual([...'0ac']);
    });

    it('get a large id back exactly', async () => {
      const id = '9007199254740993';
      bench.source.subscribers.push({
        async afterTransactionStart(event) {
          if (!FLAGS['a flag'](dataOf(event))) return;
          const value = tenant.getStore() === 'a' ? id : '2';
          if (isPostgres) await event.manager.query('SELECT set_config($1, $2, true)', ['app.id', value]);
          else await event.manager.query(`SET @id = ${value}`);
        },
      });
      const read = () =>
        bench.source.query(`SELECT ${isPostgres ? "current_setting('app.id')" : 'CONCAT(@id + 0)'} AS id`);
      expect(await call(() => tenant.run('b', () => commit('a')).then(read))).toEqual([{ id }]);
    });

    it('keep the tenants of parallel runners apart', async () => {
      const seen: string[] = [];
      bench.source.subscribers.push({
        afterTransactionStart: setOnce,
        beforeTransactionCommit: (event) => set(event, ''),
        afterTransactionRollback: (event) => set(event, ''),
      });
      const work = async (runner: QueryRunner) => {
        seen.push(`${tenant.getStore()}${await current(runner)}`);
        if (tenant.getStore() === 'b') throw new RangeError();
      };
      const all = () =>
        Promise.allSettled([...'bcd'].map((name) => tenant.run(name, () => bench.transaction(work))));
      expect([await call(() => all().then(() => current())), seen.sort()]).toEqual(['a', ['bb', 'cc', 'dd']]);
    });

    it("end a runner's tenant also if they have no guard", async () => {
      bench.source.subscribers.push({ afterTransactionStart: (event) => set(event) });
      expect(await call(() => tenant.run('b', () => commit('a')).then(() => current()))).toBe('a');
    });

    it('leave no tenant if each commit resets it, and the first finds it', async () => {
      const seen: string[] = [];
      bench.source.subscribers.push({
        afterTransactionStart: setOnce,
        async afterTransactionCommit(event) {
          seen.push(await current(event.queryRunner));
          dataOf(event).begun = false;
          await set(event, '');
        },
      });
      await call(() => commit('a'));
      expect([...seen, await current()]).toEqual(['a', '', '']);
    });

    it("have set a runner's tenant when its begin returns", async () => {
      let seen: unknown;
      bench.source.subscribers.push({ afterTransactionStart: setOnce });
      await call(() => tenant.run('b', () => bench.transaction(async (own) => (seen = await current(own)))));
      expect(seen).toBe('b');
    });

    it('leave no tenant after a failed call, if they put back what they found', async () => {
      bench.source.subscribers.push({
        async afterTransactionStart(event) {
          if (!FLAGS['a flag'](dataOf(event))) return;
          dataOf(event).tenant = await current(event.queryRunner);
          await set(event);
        },
        afterTransactionRollback: (event) => set(event, String(dataOf(event).tenant)),
      });
      await expect(call(() => commit('a').then(() => Promise.reject(new RangeError())))).rejects.toThrow(
        RangeError,
      );
      expect(await current()).toBe('null');
    });

    it('leave no tenant on a connection that they clean only once', async () => {
      let isDirty = true;
      bench.source.subscribers.push({
        afterTransactionStart: setOnce,
        afterTransactionCommit: (event) => (isDirty ? ((isDirty = false), set(event, '')) : undefined),
      });
      await call(() => commit('a'));
      expect(await current()).toBe('');
    });

    it("fill the lists that a runner's wrapper has made", async () => {
      const lists: string[][] = [];
      onRunnersOf(bench.source.driver, ({ data }) => lists.push((data['events'] = [])));
      bench.source.subscribers.push({ afterInsert });
      await call(importAll);
      expect(lists.flat().sort()).toEqual([...'0abc']);
    });

    if (isPostgres) {
      it("end the method's local setting with the call", async () => {
        let atEnd: unknown;
        bench.source.subscribers.push({
          afterTransactionStart: setOnce,
          afterTransactionCommit: async ({ queryRunner }) => void (atEnd ??= await current(queryRunner)),
        });
        const inside = await call(async () => {
          await bench.source.query("SET LOCAL app.tenant = 'admin'");
          await tenant.run('b', () => commit('a'));
          return current();
        });
        expect([inside, atEnd]).toEqual(['admin', 'a']);
      });
    }

    it('write once per runner, by a flag or any count', async () => {
      for (const isFirst of [
        ...Object.values(FLAGS),
        ...Object.values(COUNTS).map(
          ([up]) =>
            (data: Data) =>
              up(data) === 1,
        ),
      ]) {
        await bench.clear();
        bench.source.subscribers.push({
          afterTransactionStart: (event) =>
            isFirst(dataOf(event)) ? bench.write('revision', event.manager) : undefined,
        });
        await call(() => commit('a'));
        expect(await bench.stored()).toEqual(['a', 'revision', 'revision']);
      }
    });

    it("count from a wrapper's zero", async () => {
      const sent: string[] = [];
      onRunnersOf(bench.source.driver, ({ data }) => (data['open'] = 0));
      bench.source.subscribers.push({
        afterTransactionStart: (event) => void ++dataOf(event).open,
        afterInsert,
        afterTransactionCommit: (event) =>
          void (--dataOf(event).open === 0 && sent.push(...(dataOf(event).events ?? []))),
      });
      await call(importAll);
      expect(sent.sort().join('')).toBe('0ac');
    });

    it('write an outbox at depth 1, which a helper function checks', async () => {
      const isLast = ({ queryRunner }: Event) => Reflect.get(queryRunner, 'transactionDepth') === 1;
      const outboxOf = ({ queryRunner: { data } }: Event) =>
        (data['outbox'] ??= { rows: [] }) as { rows: string[] };
      const written: unknown[] = [];
      bench.source.subscribers.push({
        afterTransactionStart: (event) => void (dataOf(event).stack = ['role']),
        afterInsert(event) {
          afterInsert(event);
          outboxOf(event).rows.push((event.entity as { buyer: string }).buyer);
        },
        beforeTransactionCommit(event) {
          const { events, stack } = dataOf(event);
          if (isLast(event)) written.push([events, outboxOf(event).rows, stack].join(' '));
        },
      });
      await call(importAll);
      expect(written).toEqual(['a a role', 'c c role', '0 0 role']);
    });

    it('keep a collector with private fields beside a depth logger', async () => {
      class Base {
        readonly #prefix = '+';
        readonly events: string[] = [];
        take() {
          return this.events.splice(0).map((name) => this.#prefix + name);
        }
      }
      class Unit extends Base {}
      const sent: string[] = [];
      const unitOf = ({ queryRunner: { data } }: Event) => (data['unit'] ??= new Unit()) as Unit;
      const log = ({ queryRunner }: Event) => void Reflect.get(queryRunner, 'transactionDepth');
      bench.source.subscribers.push({
        afterInsert: (event) => void unitOf(event).events.push((event.entity as { buyer: string }).buyer),
        beforeTransactionCommit: (event) => log(event),
        afterTransactionCommit: (event) => void sent.push(...unitOf(event).take()),
      });
      await call(() => commit('a').then(() => commit('b')));
      expect(sent).toEqual(['+a', '+b']);
    });

    it('fill the list of a request', async () => {
      const ofRequest: string[] = [];
      bench.source.subscribers.push({
        afterTransactionStart(event) {
          if (Reflect.get(event.queryRunner, 'transactionDepth') === 1) dataOf(event).events = ofRequest;
        },
        afterInsert,
      });
      await call(() => save('0').then(() => commit('a')));
      expect(ofRequest.splice(0).join('')).toBe('0a');
      await call(async () => {
        const runner = bench.source.createQueryRunner();
        await runner.startTransaction();
        await runner.commitTransaction();
        await bench.transaction(({ manager }) => save('d', manager), runner);
      });
      expect(ofRequest).toEqual(['d']);
    });

    it('see a default list that an earlier runner has set', async () => {
      const heard: unknown[] = [];
      bench.source.subscribers.push({
        afterInsert: ({ queryRunner }) => void heard.push(queryRunner.data['roles']),
      });
      await call(async () => {
        const [reader, writer] = [bench.source.createQueryRunner(), bench.source.createQueryRunner()];
        for (const { data } of [reader, writer]) data['roles'] ??= ['admin'];
        await reader.release();
        await bench.transaction(({ manager }) => save('a', manager), writer);
      });
      expect(heard).toEqual([['admin']]);
    });
  });
});
