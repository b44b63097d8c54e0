import { AsyncLocalStorage } from 'node:async_hooks';
import { randomUUID } from 'node:crypto';
import { setTimeout as sleep } from 'node:timers/promises';
import { Logger } from '@nestjs/common';
import { TransactionHost } from '@nestjs-cls/transactional';
import { afterCommit, currentLease, outsideLocks, type LockRunOptions } from 'nestjs-distributed-lock';
import type { EntityManager } from 'typeorm';
import { gate } from '../../libs/lock/src/testing/strategy-contract/checks';
import { eventually } from '../support/eventually';
import { sharedRedis, type SharedServer } from '../support/servers/shared-server';
import { describeOnDatabases, outcome } from '../support/typeorm/lock-bench';
import {
  CREATE_ENTRIES,
  LAYERS,
  ORM_SETUPS,
  setupsOn,
  startApplication,
  type Application,
} from './applications';

let redis: SharedServer;
beforeAll(async () => (redis = await sharedRedis()));
afterAll(() => redis.stop());

const times = <T>(length: number, work: (index: number) => Promise<T>) =>
  Promise.all(Array.from({ length }, (_, index) => work(index)));
const fails = () => Promise.reject(new Error('no'));

describeOnDatabases('inside a lock', (bench, isPostgres) => {
  beforeAll(async () => {
    for (const sql of CREATE_ENTRIES) await bench.dataSource.query(sql);
  });

  describe.each([...setupsOn(isPostgres).filter(({ strategy }) => strategy !== 'memoryLock'), ...ORM_SETUPS])(
    '$strategy and $client',
    (setup) => {
      let app: Application;
      let book: string;

      beforeAll(async () => {
        app = await startApplication(setup, { database: bench.server.url, redis: redis.url });
      });
      afterAll(() => app.close());
      beforeEach(async () => {
        book = randomUUID();
        await app.query(`INSERT INTO entries VALUES ('${book}', 0, 0)`);
      });
      afterEach(() => jest.restoreAllMocks());

      const locked = <T>(work: () => Promise<T> | T, key = 'stock', options: LockRunOptions<T> = {}) =>
        app.locks.run(`${key}:${book}`, () => work(), { transaction: true, ...options });
      const counter = async (manager?: EntityManager) =>
        Number((await app.rows(`SELECT number FROM entries WHERE book = '${book}'`, manager))[0]?.['number']);
      const bump = async (manager?: EntityManager) =>
        app.query(
          `UPDATE entries SET number = ${(await counter(manager)) + 1} WHERE book = '${book}'`,
          manager,
        );
      const note = (id: number) => app.query(`INSERT INTO notes VALUES ('${book}', ${id})`);
      const notes = async () =>
        (await app.rows(`SELECT id FROM notes WHERE book = '${book}' ORDER BY id`)).map(({ id }) => id);

      it.each([true, false])(
        'siblings take turns at their caller’s key (transaction: %s)',
        async (transaction) => {
          await locked(() => times(10, () => locked(bump, 'stock', { transaction, waitTime: 0 })), 'stock', {
            transaction,
          });
          expect(await counter()).toBe(10);
        },
      );

      it('the commit waits for an un-awaited call that borrows the key', async () => {
        await times(6, () =>
          locked(() => void locked(() => sleep(20).then(() => bump()), 'stock', { transaction: false })),
        );
        expect(await counter()).toBe(6);
      });

      it('the commit waits for the queries and transactions of a listener', async () => {
        await locked(() => void counter().then(() => note(1)));
        await locked(() => void app.transaction(() => sleep(20).then(() => note(2))));
        expect(await notes()).toEqual([1, 2]);
      });

      it('work after the commit begins afresh', async () => {
        const later = gate();
        const { late } = await locked(() => ({
          late: later.passed.then(() => Promise.all([note(1), locked(bump)])),
        }));
        later.open();
        await late;
        expect([await notes(), await counter()]).toEqual([[1], 1]);
      });

      it('work after a rollback may read, and writes only with outsideLocks', async () => {
        const later = gate();
        let late: Promise<unknown[]> | undefined;
        const works = [
          counter,
          () => note(1),
          () => locked(bump),
          () => app.transaction(bump),
          () => outsideLocks(() => locked(() => note(2))),
        ];
        await outcome(
          locked(() => {
            late = later.passed.then(() =>
              Promise.all(works.map((work) => work().then(() => 'fine', String))),
            );
            return fails();
          }),
        );
        later.open();
        const refused: unknown = expect.stringContaining('outsideLocks');
        expect(await late).toEqual(['fine', refused, refused, refused, 'fine']);
        expect([await notes(), await counter()]).toEqual([[2], 0]);
      });

      it('a savepoint that fails leaves its siblings alone', async () => {
        const item = (id: number) =>
          app.transaction(() => note(id).then(() => (id === 0 ? fails() : counter())));
        const [items] = await locked(() => Promise.all([times(3, (id) => outcome(item(id))), bump()]));
        expect([items, await notes(), await counter()]).toEqual([['no', 'fine', 'fine'], [1, 2], 1]);
      });

      /** Runs a failing savepoint that waits for work which was begun outside it, as with a DataLoader. */
      const failAfter = (loader: () => Promise<unknown>) =>
        locked(async () => {
          const wanted = gate();
          const loaded = wanted.passed.then(() => loader());
          await outcome(
            app.transaction(() =>
              note(1)
                .then(() => wanted.open())
                .then(() => loaded)
                .then(fails),
            ),
          );
          await note(3);
        });

      it('a savepoint can wait for a read from outside it', async () => {
        await failAfter(counter);
        expect(await notes()).toEqual([3]);
      });

      it('the call fails when a rollback undoes the write of a guest', async () => {
        await expect(failAfter(() => note(2))).rejects.toThrow('the work of code that ran beside it');
        expect(await notes()).toEqual([]);
      });

      it('the call fails when a rollback undoes what a guest has read', async () => {
        await expect(failAfter(notes)).rejects.toThrow('the work of code that ran beside it');
      });

      it.each(['stock', 'account'])('a nested call on %s is undone when its caller catches', async (key) => {
        await locked(() => locked(() => bump().then(fails), key).catch(() => note(1)));
        expect([await notes(), await counter()]).toEqual([[1], 0]);
      });

      it.each([true, false])('a failing sibling leaves a plain one alone (first: %s)', async (isFirst) => {
        const siblings = [
          () => outcome(locked(() => note(1).then(fails), 'account')),
          () => locked(bump, 'account', { transaction: false }),
        ];
        await locked(() => Promise.all((isFirst ? siblings : siblings.reverse()).map((each) => each())));
        expect([await notes(), await counter()]).toEqual([[], 1]);
      });

      if (setup.client in LAYERS) {
        it('a @Transactional() that fails is undone, awaited or not', async () => {
          const host = app.module.get<TransactionHost>(TransactionHost);
          const item = (id: number) =>
            outcome(host.withTransaction(() => note(id).then(() => (id % 3 === 0 ? fails() : undefined))));
          await locked(() => times(3, item).then(() => void item(3)));
          expect(await notes()).toEqual([1, 2]);
        });
      }

      it('siblings in a transaction take keys in opposite orders', async () => {
        await locked(() =>
          Promise.all([locked(() => locked(bump, 'b'), 'a'), locked(() => locked(bump, 'a'), 'b')]),
        );
        expect(await counter()).toBe(2);
      });

      it.each([true, false])(
        'a lock lasts until the application’s commit (transaction: %s)',
        async (transaction) => {
          await times(4, () =>
            app.transaction(async (manager) => {
              await times(2, () => locked(() => bump(manager), 'stock', { transaction }));
              await sleep(30);
            }),
          );
          expect(await counter()).toBe(8);
        },
      );

      it('a call shares a row with the transaction around it', async () => {
        await app.transaction(async (manager) => {
          await bump(manager);
          await locked(bump);
          await bump();
          await app.transaction(bump);
        });
        expect(await counter()).toBe(4);
      });

      it.each([
        ['holdAtMost', 'promise'],
        ['forceRelease', 'promise'],
        ['holdAtMost', 'query'],
        ['holdAtMost', 'transaction of the application'],
      ])('the next call runs after %s of a hung %s', async (end, where) => {
        const [inside, never] = [gate(), gate()];
        const hang = async () => {
          await bump();
          inside.open();
          await (where === 'query'
            ? app.query(`SELECT ${isPostgres ? 'pg_sleep' : 'SLEEP'}(100)`)
            : never.passed);
        };
        const call = () => locked(hang, 'stock', end === 'holdAtMost' ? { holdAtMost: 500 } : { ttl: 3_000 });
        const hung = outcome(where.startsWith('transaction') ? app.transaction(call) : call());
        try {
          await Promise.race([inside.passed, hung]);
          if (end === 'forceRelease') await app.locks.forceRelease(`stock:${book}`);
          await locked(bump);
        } finally {
          never.open();
        }
        expect(await hung).not.toBe('fine');
        expect(await counter()).toBe(1);
      });

      it('outsideLocks leaves lease and transaction, and keeps other contexts', async () => {
        const user = new AsyncLocalStorage<string>();
        let seen: unknown;
        const audit = () =>
          app
            .transaction((manager) => bump(manager))
            .then(() => (seen = [currentLease()?.key, user.getStore()]));
        await outcome(
          user.run('ann', () =>
            locked(() =>
              note(1)
                .then(() => outsideLocks(audit))
                .then(fails),
            ),
          ),
        );
        expect([seen, await notes(), await counter()]).toEqual([[undefined, 'ann'], [], 1]);
      });

      it('outsideLocks keeps the tasks of a shared queue out of a failing call', async () => {
        const queue = [() => outsideLocks(() => note(1)), () => outsideLocks(() => note(2))];
        await outcome(locked(() => Promise.all(queue.map((task) => task())).then(fails)));
        expect(await notes()).toEqual([1, 2]);
      });

      it('afterCommit runs a call for the same key after the holder’s body', async () => {
        await locked(() => {
          afterCommit(() => locked(bump, 'stock', { waitTime: 0 }));
          return sleep(20).then(() => bump());
        });
        await eventually('both have counted', async () => (await counter()) === 2);
      });

      it('afterCommit never runs after a rollback, and logs its error', async () => {
        const logged = jest.spyOn(Logger.prototype, 'error').mockImplementation();
        const ran = jest.fn();
        await outcome(locked(() => locked(() => afterCommit(ran)).then(fails)));
        await locked(async () => {
          await outcome(app.transaction(() => (afterCommit(ran), fails())));
          afterCommit(fails);
        });
        await eventually('the error is logged', () => logged.mock.calls.length === 1);
        expect(ran).not.toHaveBeenCalled();
      });

      it('a statement that would commit is refused before it is sent', async () => {
        await note(1);
        const statement = isPostgres ? '/* done */ COMMIT WORK' : 'TRUNCATE notes';
        await expect(locked(() => bump().then(() => app.query(statement)))).rejects.toThrow('was not sent');
        expect([await notes(), await counter()]).toEqual([[1], 0]);
      });

      it('a UUID in capitals is the same lock', async () => {
        await times(10, (index) =>
          app.locks.run(`stock:${index % 2 ? book : book.toUpperCase()}`, () => bump(), {
            transaction: true,
          }),
        );
        expect(await counter()).toBe(10);
      });
    },
  );
});
