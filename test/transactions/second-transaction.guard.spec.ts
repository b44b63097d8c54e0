/** A transaction on a second connection borrows a key from the transaction around it, whose writes it can't see. */
import { randomUUID } from 'node:crypto';
import { DataSource, type EntityManager } from 'typeorm';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { sharedRedis, type SharedServer } from '../support/servers/shared-server';
import { CONFLICT, describeWithTwin, orConflict } from '../support/typeorm/lock-bench';
import { CREATE_ENTRIES, startApplication, type Application } from '../programs/applications';

type Work = (manager: EntityManager) => Promise<unknown>;

let redis: SharedServer;
beforeAll(async () => (redis = await sharedRedis()));
afterAll(() => redis.stop());

describeWithTwin('MariaDB', 'a locked call in a second transaction', (bench) => {
  let app: Application;
  let source: DataSource;
  let book: string;
  let id = 0;

  beforeAll(async () => {
    for (const sql of CREATE_ENTRIES) await bench.dataSource.query(sql);
    const setup = { strategy: 'redisLock', client: 'TypeORM' } as const;
    app = await startApplication(setup, { database: bench.server.url, redis: redis.url });
    source = app.module.get(DataSource);
  });
  beforeEach(() => (book = randomUUID()));
  afterAll(() => app.close());

  const read = (manager?: EntityManager) =>
    app.rows(`SELECT number FROM entries WHERE book = '${book}' ORDER BY id`, manager);
  const numbers = async () => (await read()).map(({ number }) => number);
  const count: Work = async (manager) => {
    const { length } = await read(manager);
    await manager.query(`INSERT INTO entries VALUES ('${book}', ${(id += 1)}, ${length})`);
  };
  const locked = (work: () => Promise<unknown>, transaction = false, key = book) =>
    app.locks.run(key, work, { transaction });
  const takeSnapshot: Work = (manager) => manager.query('SELECT id FROM notes');

  const OUTER: Record<string, (work: Work) => Promise<unknown>> = {
    'transaction()': (work) => source.transaction(work),
    'a query runner': async (work) => {
      const runner = source.createQueryRunner();
      await runner.connect();
      await runner.startTransaction();
      await work(runner.manager);
      await runner.commitTransaction();
      await runner.release();
    },
  };

  describe.each(Object.keys(OUTER))('inside %s', (kind) => {
    /** The outer transaction counts. It commits when the second call has its lock, and `second` has called `commit`. */
    function countAround(second: (commit: () => Promise<unknown>, outer: EntityManager) => Promise<unknown>) {
      return new Promise((resolve, reject) => {
        const mayCommit = gate();
        const outer: Promise<unknown> = OUTER[kind](async (manager) => {
          await locked(() => count(manager));
          const commit = () => (mayCommit.open(), outer);
          void second(commit, manager).finally(commit).then(resolve, reject);
          await mayCommit.passed;
        });
      });
    }

    it('is refused a read while the outer COMMIT is under way', async () => {
      const [isSending, maySend] = [gate(), gate()];
      const counting = countAround((commit, outer) => {
        source.subscribers.push({
          async beforeQuery({ query, queryRunner }) {
            if (query !== 'COMMIT' || queryRunner !== outer.queryRunner) return;
            isSending.open();
            await maySend.passed;
          },
        });
        const work: Work = async (manager) => {
          void commit();
          await isSending.passed;
          await count(manager);
        };
        return source.transaction((manager) => locked(() => work(manager), true)).finally(maySend.open);
      });
      const outcome = await counting.catch(String);
      source.subscribers.pop();
      expect(await numbers()).toEqual([0]);
      expect(outcome).toContain('was refused');
    });

    it.each([
      ['before', true],
      ['before', false],
      ['inside', true],
      ['inside', false],
    ])('reads the outer commit, after a read %s its lock (transaction: %s)', async (when, transaction) => {
      const counting = countAround((commit) =>
        source.transaction(async (manager) => {
          if (when === 'before') await takeSnapshot(manager);
          await locked(async () => {
            if (when === 'inside') await takeSnapshot(manager);
            await commit();
            await count(manager);
          }, transaction);
        }),
      );
      expect((await orConflict(counting)) === CONFLICT).toBe(bench.checksSnapshots);
      expect(await numbers()).toEqual(bench.checksSnapshots ? [0] : [0, 1]);
    });

    it('is refused a read across a third transaction with another key', async () => {
      const second = () => source.transaction((manager) => locked(() => count(manager), true));
      const outcome = await countAround(() =>
        source.transaction(() => locked(second, false, `other:${book}`)),
      ).catch(String);
      expect(await numbers()).toEqual([0]);
      expect(outcome).toContain('was refused');
    });
  });
});
