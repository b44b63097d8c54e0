import type { QueryRunner } from 'typeorm';
import { onRunnersOf, tenant, unwrapAll, wrap } from '../tenants/hooks';
import { addBuses, unitOfWork } from './event-buses';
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
  'an object': (data) => !data.request && (data.request = { tenant: 'a' }),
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
  const current = () =>
    bench.source
      .query<{ name: string }[]>(`SELECT ${isPostgres ? "current_setting('app.tenant')" : '@tenant'} AS name`)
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

  describe.each<[string, (work: Work) => Promise<unknown>]>([
    ['in an outermost call', (work) => bench.call(work)],
    ['in a call inside transaction()', (work) => bench.source.transaction(() => bench.call(work))],
  ])('%s', (_, begin) => {
    const call = (work: Work) => tenant.run('a', () => unitOfWork.run([], () => begin(work)));

    it('set up the connection once, and every event is published', async () => {
      for (const [guard, isFirst] of Object.entries(FLAGS)) {
        await bench.clear();
        bench.source.subscribers.push({
          afterTransactionStart: (event) => (isFirst(dataOf(event)) ? set(event) : undefined),
        });
        const published = addBuses(bench.source.subscribers);
        expect([guard, await call(() => tenant.run('other', importAll).then(current))]).toEqual([guard, 'a']);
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
        expect([count, last, sent.join('')]).toEqual([count, 'a', 'abc']);
      }
    });

    it('set the tenant again after an end has cleared their flag', async () => {
      bench.source.subscribers.push({
        afterTransactionStart: (event) => (FLAGS['a flag'](dataOf(event)) ? set(event) : undefined),
        beforeTransactionCommit: (event) => ((dataOf(event).begun = false), set(event, '')),
        afterTransactionRollback: (event) => (delete dataOf(event).begun, set(event, '')),
      });
      for (const end of [commit, rollBack])
        expect(await call(() => end('a').then(() => bench.source.transaction(current)))).toBe('a');
    });

    it('see a tenant id that has changed from 1 to 2', async () => {
      const heard: unknown[] = [];
      let id = 1;
      bench.source.subscribers.push({
        afterTransactionStart: (event) =>
          dataOf(event).tenant === id ? undefined : ((dataOf(event).tenant = id), set(event)),
        afterTransactionCommit: (event) => void heard.push(dataOf(event).tenant),
      });
      await call(() => ((id = 2), commit('a')));
      expect(heard[0]).toBe(2);
    });

    it('make a unit of work per runner, beside a tenant', async () => {
      class Unit {
        events: string[] = [];
      }
      const sent: string[] = [];
      const unitOf = ({ queryRunner: { data } }: Event) => (data['unit'] ??= new Unit()) as Unit;
      bench.source.subscribers.push({
        afterTransactionStart: (event) => (unitOf(event), (dataOf(event).tenant = 'a'), set(event)),
        afterInsert: (event) => void unitOf(event).events.push((event.entity as { buyer: string }).buyer),
        afterTransactionCommit: (event) => void sent.push(...unitOf(event).events),
      });
      await call(importAll);
      expect(sent.sort().join('')).toBe('0ac');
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

    it('fill the list of a request', async () => {
      const ofRequest: string[] = [];
      bench.source.subscribers.push({
        afterTransactionStart(event) {
          if (Reflect.get(event.queryRunner, 'transactionDepth') === 1) dataOf(event).events = ofRequest;
        },
        afterInsert,
      });
      await call(importAll);
      expect(ofRequest.join('')).toBe('0ac');
    });

    it('leave their events to a wrapper of release()', async () => {
      const sent: string[] = [];
      onRunnersOf(bench.source.driver, (queryRunner) =>
        wrap(queryRunner, 'release', (release: Work) =>
          release().then(() => sent.push(...(dataOf({ queryRunner }).events ?? []))),
        ),
      );
      bench.source.subscribers.push({ afterInsert });
      await call(importAll);
      expect(sent.join('')).toBe('0ac');
    });

    it('see later values if all runners get one object as data', async () => {
      const [store, heard]: [object, unknown[]] = [{}, []];
      onRunnersOf(bench.source.driver, (runner) => (runner.data = store));
      bench.source.subscribers.push({ afterInsert: (event) => void heard.push(dataOf(event).tenant) });
      await call(() => (Object.assign(store, { tenant: 'b' }), commit('a')));
      expect(heard).toEqual(['b']);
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
