import type { EntityManager, QueryRunner } from 'typeorm';
import { describeRunners } from './runner-bench';

type Event = { readonly queryRunner: QueryRunner; readonly manager: EntityManager };
type Insert = Event & { readonly entity: { readonly buyer: string } };

describeRunners('An outbox in a transactional call', (bench) => {
  const save = (buyer: string, manager: EntityManager) => manager.save('Order', { buyer });
  const onRunner = (work: (manager: EntityManager) => Promise<unknown>) =>
    bench.transaction(({ manager }) => work(manager));
  const nested = (work: (manager: EntityManager) => Promise<unknown>) => bench.source.transaction(work);
  const isOutermost = (runner: QueryRunner) => Reflect.get(runner, 'transactionDepth') === 1;
  const rowsOf = ({ data }: QueryRunner) =>
    ((data['outbox'] ??= { byTable: { order: [] } }) as { byTable: { order: string[] } }).byTable.order;
  const write = async ({ queryRunner, manager }: Event) => {
    for (const buyer of rowsOf(queryRunner).splice(0)) await bench.write(`sent ${buyer}`, manager);
  };
  const afterInsert = ({ queryRunner, entity }: Insert) =>
    void (entity.buyer.startsWith('sent') || rowsOf(queryRunner).push(entity.buyer));
  const simple = {
    afterInsert,
    beforeTransactionCommit: (event: Event) => (isOutermost(event.queryRunner) ? write(event) : undefined),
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
      if (!isOutermost(queryRunner)) this.copiesOf(queryRunner).push([...rowsOf(queryRunner)]);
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

  const direct = {
    afterInsert: ({ entity: { buyer }, manager }: Insert) =>
      buyer.startsWith('sent') ? undefined : bench.write(`sent ${buyer}`, manager),
  };

  describe.each([
    ['runners', onRunner],
    ['transaction()', nested],
  ])('with %s', (_, inner) => {
    it.each<[string, object]>([
      ['waits for depth 1', simple],
      ['copies its rows at each savepoint', new SavepointOutbox()],
      ['ignores the depth', { afterInsert, beforeTransactionCommit: write }],
      ['writes each row through event.manager', direct],
    ])('gets exactly the stored rows if it %s', async (_, subscriber) => {
      bench.source.subscribers.push(subscriber);
      await bench.call(() => rollBackThird(inner));
      expect(await bench.stored()).toEqual(ALL);
    });
  });
});
