/** Programs without a lock that the generated ones don't resemble. Each stores what it stores on the bare client. */
import { setTimeout as sleep } from 'node:timers/promises';
import { TransactionHost, Propagation } from '@nestjs-cls/transactional';
import type { Knex } from 'knex';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { notRun } from '../support/not-run';
import type { PrismaClient } from '../support/prisma/generated/prisma/client';
import { sharedRedis, type SharedServer } from '../support/servers/shared-server';
import { describeWithTwin, outcome } from '../support/typeorm/lock-bench';
import {
  CREATE_ENTRIES,
  RAW_QUERIES,
  setupsOn,
  startApplication,
  type Application,
  type Setup,
} from '../programs/applications';
import { createSpellings, statementsOf } from '../programs/spellings';

let redis: SharedServer;
beforeAll(async () => (redis = await sharedRedis()));
afterAll(() => redis.stop());

const fails = () => Promise.reject(new Error('no'));

describeWithTwin('MariaDB', 'a transaction without a lock', (bench, isPostgres) => {
  let app: Application;

  beforeAll(async () => {
    for (const sql of [...CREATE_ENTRIES, ...createSpellings(isPostgres)]) await bench.dataSource.query(sql);
  });
  beforeEach(() => bench.dataSource.query('DELETE FROM notes'));

  const insert = (id: number) => `INSERT INTO notes VALUES ('b', ${id})`;
  const notes = async () => (await app.rows('SELECT id FROM notes ORDER BY id')).map(({ id }) => id);
  const host = () => app.module.get(TransactionHost);
  const using = (client: Setup['client']) => {
    beforeAll(
      async () =>
        (app = await startApplication(
          { strategy: 'redisLock', client },
          { database: bench.server.url, redis: redis.url },
        )),
    );
    afterAll(() => app.close());
  };

  describe.each([...new Set(setupsOn(isPostgres).map(({ client }) => client))])('of %s', (client) => {
    using(client);

    it('stores nothing of work that a failing savepoint has delayed', async () => {
      let writing: Promise<unknown> | undefined;
      const both = app.transaction((manager) => {
        const begun = gate();
        writing = begun.passed.then(async () => {
          for (const id of [1, 2, 3]) await app.query(insert(id), manager).then(() => sleep(5));
        });
        return Promise.all([app.transaction(() => (begun.open(), sleep(50).then(fails)), manager), writing]);
      });
      await Promise.allSettled([both]).then(() => writing?.catch(() => undefined));
      expect(await notes()).toEqual([]);
    });

    it('stores a write beside one that fails', async () => {
      if (isPostgres) notRun('On PostgreSQL, a failed query ends the transaction.');
      await app.query(insert(1));
      await app.transaction((manager) =>
        Promise.allSettled([1, 2].map((id) => app.query(insert(id), manager))),
      );
      expect(await notes()).toEqual([1, 2]);
    });

    it('never loses a function’s write beside a failing savepoint in silence', async () => {
      const end = await outcome(
        app.transaction((manager) => {
          const begun = gate();
          const writing = begun.passed.then(() =>
            app.query(statementsOf('functions', isPostgres).addNote('b', 1), manager),
          );
          return Promise.all([
            outcome(app.transaction(() => (begun.open(), sleep(50).then(fails)), manager)),
            writing,
          ]);
        }),
      );
      // On a busy machine the write may enter the idle savepoint.
      expect(['fine 1', 'LOCK_CONFIGURATION ']).toContain(`${end} ${String(await notes())}`);
    });
  });

  describe.each(['TypeORM', 'Prisma'] as const)(
    'of %s, whose savepoints have no handles of their own,',
    (client) => {
      using(client);

      it('takes the handle of a failed savepoint for the outer one', async () => {
        await app.transaction(async (manager) => {
          let write: ((id: number) => Promise<unknown>) | undefined;
          const failing = (id: number) =>
            app.transaction(async (nested) => {
              const tx = nested === undefined ? (host().tx as PrismaClient) : undefined;
              write ??= async (each) =>
                tx === undefined ? app.query(insert(each), nested) : RAW_QUERIES.Prisma(tx, insert(each));
              await write(id).then(fails);
            }, manager);
          for (const id of [1, 2]) await outcome(failing(id));
          await write?.(3);
        });
        expect(await notes()).toEqual([3]);
      });
    },
  );

  describe('of Knex, with a savepoint by hand,', () => {
    using('Knex');
    const tx = () => host().tx as Knex;
    const byHand = (id: number) =>
      tx()
        .transaction()
        .then((inner) => inner.raw(insert(id)).then(() => inner.commit()));

    it('runs it in its order among nested transactions', async () => {
      const nested = (id: number) => tx().transaction((inner) => inner.raw(insert(id)));
      await app.transaction(() => Promise.all([nested(1), nested(2), byHand(3), nested(4)]));
      await app.transaction(() =>
        app.transaction(() => Promise.all([byHand(5), app.transaction(() => app.query(insert(6)))])),
      );
      expect(await notes()).toEqual([1, 2, 3, 4, 5, 6]);
    });

    it('refuses a write after its rollback, also inside a plain lock', async () => {
      const work = async () => {
        const inner = await tx().transaction();
        await host().withTransaction(Propagation.Nested, () => app.query(insert(1)));
        await inner.rollback();
        await expect(inner.raw(insert(2))).rejects.toThrow('already complete');
      };
      await app.locks.run('stock', () => app.transaction(work));
      expect(await notes()).toEqual([]);
    });

    it('rolls back a savepoint while one inside it still runs', async () => {
      const [written, ended] = [gate(), gate()];
      const slow = (inner: Knex) => inner.raw(insert(1)).then(() => (written.open(), ended.passed));
      await app.transaction(async () => {
        await outcome(
          tx().transaction((outer) => Promise.all([outer.transaction(slow), written.passed.then(fails)])),
        );
        await app.query(insert(2));
      });
      ended.open();
      expect(await notes()).toEqual([2]);
    });

    it('goes on after a TRUNCATE that has ended a savepoint', async () => {
      await app.transaction(async () => {
        await tx().transaction((inner) => inner.raw('TRUNCATE entries'));
        await app.query(insert(1));
      });
      expect(await notes()).toEqual([1]);
    });
  });
});
