import { afterCommit } from 'nestjs-distributed-lock';
import type { QueryRunner } from 'typeorm';
import { recordOf } from '../../../libs/lock/src/data-layers/typeorm/internals/data-source-record';
import { eventually } from '../../support/eventually';
import { onRunnersOf, unwrapAll, wrap } from '../tenants/hooks';
import { addBuses, BUSES, unitOfWork } from './event-buses';
import { describeRunners, type Work } from './runner-bench';

describeRunners('The subscribers of several runners in a call', (bench) => {
  const ignore = () => undefined;
  const save = (buyer: string, manager = bench.source.manager, data?: object) =>
    manager.save('Order', { buyer }, { data });

  /** Imports a to d, each on a new runner, and rolls c back. */
  async function importAll(
    write: (name: string, runner: QueryRunner) => Promise<unknown> = (name, { manager }) =>
      save(name, manager),
    prepare: (runner: QueryRunner, name: string) => unknown = ignore,
  ) {
    const runners = [...'abcd'].map((name) => [name, bench.source.createQueryRunner()] as const);
    for (const [name, runner] of runners) prepare(runner, name);
    for (const [name, runner] of runners) {
      const work = () => write(name, runner).then(() => name === 'c' && Promise.reject(new RangeError()));
      const importing = unitOfWork.run([], () => bench.transaction(work, runner));
      await (name === 'c' ? expect(importing).rejects.toThrow(RangeError) : importing);
    }
  }

  async function importTwo() {
    for (const name of 'ab') await bench.transaction(({ manager }) => save(name, manager));
  }

  function hear(event: string, read: (runner: QueryRunner) => unknown) {
    const heard: unknown[] = [];
    bench.source.subscribers.push({
      [event]: ({ queryRunner }: { queryRunner: QueryRunner }) => void heard.push(read(queryRunner)),
    });
    return heard;
  }

  const listOf = ({ data }: QueryRunner) => (data['list'] ??= []) as string[];
  const collect = ({ queryRunner, entity }: { queryRunner: QueryRunner; entity: { buyer: string } }) =>
    void listOf(queryRunner).push(entity.buyer);

  afterEach(unwrapAll);

  describe.each<[string, (work: Work) => Promise<unknown>]>([
    ['that is outermost', (work) => bench.call(work)],
    ['inside transaction()', (work) => bench.source.transaction(() => bench.call(work))],
    ['inside another runner', (work) => bench.transaction((runner) => bench.call(work, runner))],
  ])('%s', (_, call) => {
    it('publish one event per stored row', async () => {
      const ways: Record<string, Parameters<typeof importAll>> = {
        directly: [],
        'in transaction()': [(name, { manager }) => manager.transaction((inner) => save(name, inner))],
        'in a nested call': [(name, runner) => bench.call(() => save(name), runner)],
        'with a copy of data': [undefined, (runner) => (runner.data = { ...runner.data, user: 1 })],
        'with a list of their own': [undefined, (runner) => (runner.data['list'] = [])],
      };
      for (const [way, steps] of Object.entries(ways)) {
        await bench.clear();
        const published = addBuses(bench.source.subscribers);
        await unitOfWork.run([], () =>
          call(() =>
            save('0')
              .then(() => importAll(...steps))
              .then(() => save('z')),
          ),
        );
        expect(await bench.stored()).toEqual([...'0abdz']);
        for (const [bus, sent] of Object.entries(published()))
          expect([way, bus, sent.join('')]).toEqual([way, bus, '0abdz']);
      }
    });

    it('write an outbox that waits for the commit at depth 1', async () => {
      bench.source.subscribers.push({
        afterInsert: collect,
        async beforeTransactionCommit({ queryRunner, manager }) {
          if (Reflect.get(queryRunner, 'transactionDepth') !== 1) return;
          for (const name of listOf(queryRunner).splice(0)) await save(`sent ${name}`, manager);
        },
      });
      await call(() => save('0').then(importTwo));
      expect(await bench.stored()).toEqual([...'0ab', 'sent 0', 'sent a', 'sent b']);
    });

    it('hear of one commit per runner if they ignore the depth', async () => {
      bench.source.subscribers.push({ afterInsert: collect });
      const heard = hear('beforeTransactionCommit', (runner) => listOf(runner).join());
      await call(importAll);
      expect(heard).toEqual([...'abd', '']);
    });

    it('find the methods of a data object with a class', async () => {
      class Context {
        readonly #user = 'ada';
        user() {
          return this.#user;
        }
      }
      const userOf = ({ data }: QueryRunner) => (data as Context).user();
      onRunnersOf(bench.source.driver, (runner) => (runner.data = new Context()));
      const heard = hear('afterInsert', userOf);
      await call(() => importAll(undefined, userOf));
      expect(heard).toEqual(Array(4).fill('ada'));
    });

    it('are the only ones that run a getter in data', async () => {
      let reads = 0;
      onRunnersOf(bench.source.driver, ({ data }) =>
        Object.defineProperty(data, 'user', { get: () => (reads += 1) }),
      );
      const heard = hear('afterInsert', ({ data }) => data['user']);
      await call(importAll);
      expect(heard).toEqual([1, 2, 3, 4]);
    });

    it('find the tenant that a hook has stored', async () => {
      onRunnersOf(bench.source.driver, (runner) => {
        runner.data['created'] = 'a';
        Object.assign(runner, { tenant: 'b' });
        wrap(runner, 'connect', (connect: Work) => connect().finally(() => (runner.data['connected'] = 'c')));
        wrap(runner, 'startTransaction', (start: Work) =>
          start().finally(() => (runner.data['started'] = 'd')),
        );
      });
      const atStart = hear(
        'afterTransactionStart',
        (runner) => runner.data['created'] + Reflect.get(runner, 'tenant') + runner.data['connected'],
      );
      const atInsert = hear('afterInsert', ({ data }) => data['started']);
      await call(importAll);
      expect([atStart, atInsert]).toEqual([Array(5).fill('abc'), Array(4).fill('d')]);
    });

    it('find the values that were set before each begin, on that runner only', async () => {
      const heard = hear('afterTransactionCommit', ({ data }) => data['user']);
      await call(() => importAll(undefined, (runner, name) => (runner.data['user'] = name)));
      expect(heard).toEqual(['a', 'b', 'd', undefined]);
    });
  });

  it.each<[string, (runner: QueryRunner, outer: QueryRunner) => unknown]>([
    ['a copy', (runner) => (runner.data = { ...runner.data, user: 'ada' })],
    ['a default', (runner) => void (runner.data['user'] ??= 'ada')],
    ['the outer data', (runner, outer) => (runner.data = outer.data)],
  ])("find a value that the call's runner has, too, in %s", async (_, prepare) => {
    const heard = hear('afterInsert', ({ data }) => data['user']);
    await bench.transaction((outer) => {
      outer.data['user'] = 'ada';
      return bench.call(() => importAll(undefined, (runner) => prepare(runner, outer)), outer);
    });
    expect(heard).toEqual(Array(4).fill('ada'));
  });

  it('get a new list or the same one, as the wrapper of runners gives it', async () => {
    const [all, sent]: string[][] = [[], []];
    onRunnersOf(bench.source.driver, ({ data }) => Object.assign(data, { list: [], all }));
    bench.source.subscribers.push(BUSES['a list that the end deletes'](sent));
    hear('afterInsert', ({ data }) => (data['all'] as string[]).push('row'));
    await bench.call(importAll);
    expect([sent.join(''), all.length]).toEqual(['abd', 4]);
  });

  it.each([
    ['a repository and then a runner', 'rq'],
    ['a runner and then a repository', 'qr'],
    ['transactions', 'tt'],
    ['a transaction and then a repository', 'tr'],
  ])('publish in order after the commit, with %s', async (_, steps) => {
    const sent: string[] = [];
    bench.source.subscribers.push({
      afterInsert: collect,
      afterTransactionCommit: ({ queryRunner }) => void sent.push(...listOf(queryRunner).splice(0)),
    });
    const ways: Record<string, (name: string) => Promise<unknown>> = {
      r: save,
      q: (name) => bench.transaction(({ manager }) => save(name, manager)),
      t: (name) => bench.source.transaction((manager) => save(name, manager)),
    };
    await bench.call(async () => {
      for (const [index, step] of [...steps].entries()) await ways[step](String(index));
      expect(sent).toEqual([]);
    });
    expect(sent).toEqual(['0', '1']);
  });

  it('publish in order with a transaction between two repositories', async () => {
    const sent: string[] = [];
    bench.source.subscribers.push(BUSES['a list that the end deletes'](sent));
    await bench.call(async () => {
      await save('a');
      await bench.source.transaction((manager) => save('b', manager));
      await save('c');
    });
    expect(sent).toEqual([...'abc']);
  });

  it("keep the data of a save() from their own repository's save()", async () => {
    const heard = hear('beforeInsert', ({ data }) => data['user']);
    bench.source.subscribers.push({
      afterInsert: ({ entity }) => ((entity as { buyer: string }).buyer === 'a' ? save('log') : undefined),
    });
    await bench.call(() => save('a', undefined, { user: 'ada' }));
    expect(heard).toEqual(['ada', undefined]);
  });

  it('lose no connection to a wrapper that connects each new runner', async () => {
    const runners: QueryRunner[] = [];
    onRunnersOf(bench.source.driver, (runner) => {
      runners.push(runner);
      runner.data['connecting'] = runner.connect();
    });
    await bench.source.transaction(() => bench.call(importTwo));
    const create = jest.spyOn(recordOf(bench.source as never), 'createOwnRunner');
    await bench.call(importTwo);
    expect(create).toHaveBeenCalledTimes(1);
    create.mockRestore();
    await eventually('all are released', () => runners.every(({ isReleased }) => isReleased));
  });

  it('get the data of a save(), and then that of the runner again', async () => {
    const heard = hear('afterInsert', ({ data }) => data['user']);
    await bench.call(async () => {
      const runner = bench.source.createQueryRunner();
      runner.data = { user: 'runner' };
      await bench.transaction(
        ({ manager }) => save('a', manager, { user: 'save' }).then(() => save('b', manager)),
        runner,
      );
      await save('c');
      await save('d', undefined, { user: 'repository' });
    });
    expect(heard).toEqual(['save', 'runner', undefined, 'repository']);
  });

  it('see one runner and data for the call, and one for transaction()', async () => {
    const seen = hear('afterTransactionStart', (runner) => [runner, runner.data]);
    bench.source.subscribers.push({
      afterInsert: ({ queryRunner }) => bench.transaction(() => Promise.resolve(), queryRunner),
    });
    await bench.call(() => bench.call(() => bench.source.transaction(() => save('a'))));
    expect([seen.length, new Set(seen.flat()).size]).toEqual([3, 4]);
  });

  it('may ask the flag and query at the start, and the runner still ends', async () => {
    bench.source.subscribers.push({
      afterTransactionStart: ({ queryRunner }) =>
        queryRunner.isTransactionActive ? queryRunner.query('SELECT 1') : undefined,
    });
    await bench.call(async () => {
      const runner = bench.source.createQueryRunner();
      await bench.transaction(({ manager }) => save('a', manager), runner);
      expect(runner.isTransactionActive).toBe(false);
    });
  });

  it('publish what a runner saves after its begin was refused', async () => {
    const sent: string[] = [];
    bench.source.subscribers.push(BUSES['a list that the end deletes'](sent));
    await bench.call(async () => {
      const runner = bench.source.createQueryRunner();
      runner.data['user'] = 'ada';
      await expect(runner.startTransaction('SERIALIZABLE')).rejects.toThrow('SERIALIZABLE');
      await save(String(runner.data['user']), runner.manager);
    });
    expect(sent).toEqual(['ada']);
  });

  it('are outside the transaction when they hear of a commit', async () => {
    let later = 0;
    hear('afterTransactionCommit', () => unitOfWork.getStore() && afterCommit(() => (later += 1)));
    bench.source.subscribers.push({
      afterTransactionCommit: () => unitOfWork.getStore() && bench.write('log'),
    });
    await bench.call(importAll);
    await eventually('their later work has run', () => later === 3);
    expect(await bench.stored()).toEqual(['a', 'b', 'd', 'log', 'log', 'log']);
  });
});
