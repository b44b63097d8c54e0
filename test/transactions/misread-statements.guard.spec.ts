/** Where the text of a statement misleads the library, that may cause a refusal, but loses no data. */
import { AsyncResource } from 'node:async_hooks';
import { randomUUID } from 'node:crypto';
import { setTimeout as sleep } from 'node:timers/promises';
import { Logger } from '@nestjs/common';
import { DataSource, type EntityManager } from 'typeorm';
import { notRun } from '../support/not-run';
import { sharedRedis, type SharedServer } from '../support/servers/shared-server';
import { describeOnDatabases, outcome } from '../support/typeorm/lock-bench';
import { CREATE_ENTRIES, startApplication, type Application } from '../programs/applications';
import { Note } from '../programs/entities';
import { createSpellings, statementsOf } from '../programs/spellings';

let redis: SharedServer;
beforeAll(async () => (redis = await sharedRedis()));
afterAll(() => redis.stop());

const fails = () => Promise.reject(new Error('no'));

describeOnDatabases('a statement that the library misreads', (bench, isPostgres) => {
  let app: Application;
  let book: string;
  const odd = statementsOf('odd names', isPostgres);

  beforeAll(async () => {
    for (const sql of [...CREATE_ENTRIES, ...createSpellings(isPostgres)]) await bench.dataSource.query(sql);
  });
  beforeEach(() => {
    book = randomUUID();
    jest.spyOn(Logger.prototype, 'warn').mockImplementation();
  });
  afterEach(() => jest.restoreAllMocks());

  const locked = <T>(work: () => Promise<T> | T, transaction = true) =>
    app.locks.run(`stock:${book}`, () => work(), { transaction });
  const note = (id: number, manager?: EntityManager) =>
    app.query(`INSERT INTO notes VALUES ('${book}', ${id})`, manager);
  const byFunction = (id: number, manager?: EntityManager) =>
    app.query(statementsOf('functions', isPostgres).addNote(book, id), manager);
  const idsIn = async (table: string) =>
    (await app.rows(`SELECT id FROM ${table} WHERE book = '${book}' ORDER BY id`)).map(({ id }) => id);
  const notes = () => idsIn('notes');

  describe('in an application’s transaction of TypeORM', () => {
    const setup = { strategy: 'redisLock', client: 'TypeORM' } as const;
    beforeAll(
      async () => (app = await startApplication(setup, { database: bench.server.url, redis: redis.url })),
    );
    afterAll(() => app.close());

    const inTransaction = <T>(work: (manager: EntityManager) => Promise<T>) =>
      app.module.get(DataSource).transaction('READ COMMITTED', work);

    it.each<[string, string, (manager: EntityManager) => Promise<unknown>]>([
      ['a name with a hyphen', odd.notes, (manager) => manager.query(odd.addNote(book, 1))],
      ['a Korean name', odd.entries, (manager) => manager.query(odd.addEntry(book, 1, 0))],
      ['an alias', 'notes', (manager) => manager.query(`UPDATE notes n SET id = 1 WHERE book = '${book}'`)],
      ['a function', 'notes', (manager) => byFunction(1, manager)],
    ])('lets a later read see a locked write with %s', async (kind, table, write) => {
      if (kind === 'an alias') await note(0);
      const seen = inTransaction(async (manager) => {
        await locked(() => write(manager), false);
        return locked(() => idsIn(table), false);
      });
      expect(await seen).toEqual([1]);
    });

    it('lets a read that calls a function see a write to an unknown table', async () => {
      await app.query(
        isPostgres
          ? 'CREATE FUNCTION twice(n int) RETURNS int LANGUAGE sql AS $$ SELECT 2 * n $$'
          : 'CREATE FUNCTION twice(n int) RETURNS int DETERMINISTIC RETURN 2 * n',
      );
      await app.close();
      app = await startApplication(setup, { database: bench.server.url, redis: redis.url });
      const seen = inTransaction(async (manager) => {
        await locked(() => manager.query(odd.addNote(book, 1)), false);
        return locked(
          () => app.rows(`SELECT twice(id) AS id FROM ${odd.notes} WHERE book = '${book}'`),
          false,
        );
      });
      expect(await seen).toEqual([{ id: 2 }]);
    });

    it('makes no other write join after a write to an unknown table', async () => {
      const audited = inTransaction(async (manager) => {
        await locked(
          () =>
            manager
              .query(odd.addNote(book, 1))
              .then(notes)
              .then(() => note(2)),
          false,
        );
        throw new Error('no');
      });
      expect([await outcome(audited), await idsIn(odd.notes), await notes()]).toEqual(['no', [], [2]]);
    });

    it('lets a write join that would wait for the rows of such a read', async () => {
      if (isPostgres) notRun('Applies to MariaDB and MySQL only.');
      await note(1);
      await app.repeatableRead(async (manager) => {
        await app.rows('SELECT id FROM entries', manager);
        await locked(async () => {
          await app.query(odd.addNote(book, 1), manager);
          await notes();
          await app.query(`UPDATE notes SET id = 2 WHERE book = '${book}'`);
        }, false);
      });
      expect(await notes()).toEqual([2]);
    });

    it('refuses a write outside that may build on such a write', async () => {
      const counted = inTransaction(async (manager) => {
        await locked(() => manager.query(odd.addNote(book, 1)), false);
        await locked(async () => app.query(odd.addNote(book, (await idsIn(odd.notes)).length + 1)), false);
      });
      await expect(counted).rejects.toThrow('has not committed');
      expect(await idsIn(odd.notes)).toEqual([]);
    });

    it('refuses a read that would get either an old snapshot or miss such a write', async () => {
      if (!isPostgres) notRun('Applies to PostgreSQL only.');
      const read = app.repeatableRead(async (manager) => {
        await app.rows('SELECT 1', manager);
        await locked(() => app.query(odd.addNote(book, 1), manager).then(notes), false);
      });
      await expect(read).rejects.toThrow('READ COMMITTED');
    });

    it('keeps a plain lock until an un-awaited write through a function has ended', async () => {
      const { subscribers } = app.module.get(DataSource);
      subscribers.push({ beforeQuery: ({ query }) => (query.includes('add_note') ? sleep(50) : undefined) });
      await locked(() => void byFunction(1), false);
      expect(await locked(notes, false).finally(() => subscribers.pop())).toEqual([1]);
    });

    it.each<[string, (manager: EntityManager) => () => Promise<unknown>]>([
      ['manager', (manager) => () => manager.insert(Note, { book, id: 2 })],
      ['repository', (manager) => () => manager.getRepository(Note).save({ book, id: 2 })],
      [
        'repository’s manager',
        (manager) => () => manager.getRepository(Note).manager.insert(Note, { book, id: 2 }),
      ],
      [
        'query runner',
        (manager) => async () =>
          void (await manager.queryRunner?.query(`INSERT INTO notes VALUES ('${book}', 2)`)),
      ],
      [
        'custom repository',
        (manager) => () =>
          manager.withRepository(app.module.get(DataSource).getRepository(Note)).insert({ book, id: 2 }),
      ],
      [
        'query builder',
        (manager) => {
          const builder = manager.createQueryBuilder().insert().into(Note).values({ book, id: 2 });
          return () => builder.execute();
        },
      ],
    ])('puts a write of a savepoint’s %s there, from any callback', async (_, prepare) => {
      for (const transaction of [locked, inTransaction]) {
        book = randomUUID();
        const outside = AsyncResource.bind((write: () => Promise<unknown>) => write());
        await transaction(async (manager: EntityManager = app.module.get(DataSource).manager) => {
          const beside = AsyncResource.bind((write: () => Promise<unknown>) => write());
          await note(1, manager);
          for (const callback of [outside, beside])
            expect(
              await outcome(manager.transaction((nested) => callback(prepare(nested)).then(fails))),
            ).toBe('no');
        });
        expect(await notes()).toEqual([1]);
      }
    });

    it('gives a savepoint’s manager the query runner of its transaction', async () => {
      await inTransaction((outer) =>
        outer.transaction(async (nested) => expect(nested.queryRunner).toBe(outer.queryRunner)),
      );
    });

    it('lets TypeORM check the isolation level of a nested transaction', async () => {
      const nest = (manager: EntityManager) =>
        manager.transaction('SNAPSHOT' as never, () => note(1, manager));
      await expect(inTransaction(nest)).rejects.toThrow(/isolation level/i);
      await expect(locked(() => nest(app.module.get(DataSource).manager))).rejects.toThrow(
        /isolation level/i,
      );
    });

    it('reads the text in the query object of the driver inside a lock', async () => {
      const query = (text: string, manager?: EntityManager) =>
        app.query(
          (isPostgres ? { text, values: [book] } : { sql: text.replace('$1', '?'), values: [book] }) as never,
          manager,
        );
      await locked(() => query('INSERT INTO notes VALUES ($1, 1)'));
      const seen = app.repeatableRead(async (manager) => {
        await app.rows('SELECT id FROM entries', manager);
        return locked(() => query('SELECT id FROM notes WHERE book = $1', manager), false);
      });
      if (isPostgres) await expect(seen).rejects.toThrow('older than the lock');
      else expect(await seen).toEqual([{ id: 1 }]);
    });
  });
});
