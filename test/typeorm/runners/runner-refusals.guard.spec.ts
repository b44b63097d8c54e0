/** Where a subscriber or wrapper could lose an event, the call fails and stores nothing. Each refusal stands beside its cure. */
import { afterCommit } from 'nestjs-distributed-lock';
import type { EntityManager, QueryRunner } from 'typeorm';
import { eventually } from '../../support/eventually';
import { onRunnersOf, unwrapAll, wrap } from '../tenants/hooks';
import { BUSES } from './event-buses';
import { describeRunners, type Work } from './runner-bench';

type Insert = { readonly queryRunner: QueryRunner; readonly entity: { readonly buyer: string } };

describeRunners('A transactional call', (bench) => {
  let sent: string[];
  const subscribe = (subscriber: object) => bench.source.subscribers.push(subscriber);
  const save = (buyer: string, manager: EntityManager = bench.source.manager) =>
    manager.save('Order', { buyer });
  const onRunner = (buyer: string) => bench.transaction(({ manager }) => save(buyer, manager));
  const nested = (buyer: string) => bench.source.transaction((manager) => save(buyer, manager));
  const fail = () => Promise.reject(new RangeError());

  async function expectRefusal(work: Work, words: string) {
    await expect(bench.call(() => work().catch(() => undefined))).rejects.toThrow(words);
    expect([await bench.stored(), sent]).toEqual([[], []]);
  }

  beforeEach(() => void (sent = []));
  afterEach(unwrapAll);

  describe('whose subscriber replaces commitTransaction()', () => {
    const publishLater = ({ queryRunner, entity }: Insert) =>
      wrap(queryRunner, 'commitTransaction', (commit: Work) => commit().then(() => sent.push(entity.buyer)));

    it.each([
      ['a repository', save],
      ['transaction()', nested],
      ['a runner', onRunner],
    ])('is refused after a write of %s', async (_, write) => {
      subscribe({ afterInsert: publishLater });
      await expectRefusal(() => write('a'), 'has replaced commitTransaction()');
    });

    it.each<[string, Work]>([
      ['without a lock', () => save('a')],
      ['in a lock without a transaction', () => bench.methods.plain(bench.key, undefined, () => save('a'))],
      ["in the application's transaction", () => bench.source.transaction(() => bench.call(() => save('a')))],
    ])('publishes %s', async (_, work) => {
      subscribe({ afterInsert: publishLater });
      await work();
      expect(sent).toEqual(['a']);
    });

    it('publishes after its commit with afterCommit() instead', async () => {
      subscribe({ afterInsert: ({ entity }: Insert) => afterCommit(() => sent.push(entity.buyer)) });
      await bench.call(async () => {
        await save('a');
        await nested('b');
        await onRunner('c');
        expect(sent).toEqual([]);
      });
      await eventually('all are published', () => sent.length === 3);
      expect(sent.sort()).toEqual([...'abc']);
    });
  });

  describe.each(['commitTransaction', 'release'])('whose runners have a wrapper of %s()', (method) => {
    const listOf = ({ data }: QueryRunner) => (data['list'] ??= []) as string[];
    const collect = () =>
      subscribe({
        afterInsert: ({ queryRunner, entity }: Insert) => void listOf(queryRunner).push(entity.buyer),
      });

    beforeEach(() =>
      onRunnersOf(bench.source.driver, (runner) =>
        wrap(runner, method, (end: Work) =>
          end().then(() => sent.push(...((runner.data['list'] ?? []) as string[]))),
        ),
      ),
    );

    it("is refused if events are collected in a runner's data", async () => {
      collect();
      await expectRefusal(() => onRunner('a'), 'use dataSource.transaction((manager) => …)');
    });

    it('publishes the events of transaction() instead', async () => {
      collect();
      await bench.call(() => nested('a').then(() => nested('b')));
      expect(sent).toEqual(['a', 'b']);
    });

    it('commits a runner that has collected nothing', async () => {
      subscribe({ afterInsert: () => undefined });
      await bench.call(() => onRunner('a'));
      expect(await bench.stored()).toEqual(['a']);
    });
  });

  describe('whose runner commits and then rolls back', () => {
    async function reuse() {
      const runner = bench.source.createQueryRunner();
      await runner.startTransaction();
      await save('a', runner.manager);
      await runner.commitTransaction();
      await bench.transaction(fail, runner).catch(() => undefined);
    }

    it('is refused if a subscriber hears of rollbacks', async () => {
      subscribe(BUSES['a list that the end deletes'](sent));
      await expectRefusal(reuse, 'Create a new query runner');
    });

    it('publishes with a new runner per transaction instead', async () => {
      subscribe(BUSES['a list that the end deletes'](sent));
      await bench.call(() => onRunner('a').then(() => bench.transaction(fail).catch(() => undefined)));
      expect(sent).toEqual(['a']);
    });

    it('stores the first transaction without such a subscriber', async () => {
      subscribe({ afterTransactionCommit: () => undefined });
      await bench.call(reuse);
      expect(await bench.stored()).toEqual(['a']);
    });
  });

  describe('whose wrapper of startTransaction() names an isolation level', () => {
    const askFor = (level: string) =>
      onRunnersOf(bench.source.driver, (runner) =>
        wrap(runner, 'startTransaction', (start: (level: string) => Promise<void>) =>
          start(level).catch(String),
        ),
      );

    it.each(['REPEATABLE READ', 'SERIALIZABLE'])('is refused before its method for %s', async (level) => {
      askFor(level);
      await expectRefusal(() => Promise.resolve(sent.push('has run')), 'stricter isolation level');
    });

    it.each(['READ COMMITTED', 'READ UNCOMMITTED'])('runs with %s', async (level) => {
      askFor(level);
      await bench.call(() => nested('a'));
      expect(await bench.stored()).toEqual(['a']);
    });

    it('gets that level with a plain lock around transaction() instead', async () => {
      askFor('SERIALIZABLE');
      await bench.methods.plain(bench.key, undefined, () => nested('a'));
      expect(await bench.stored()).toEqual(['a']);
    });
  });
});
