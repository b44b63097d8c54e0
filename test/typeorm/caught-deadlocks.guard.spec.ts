import { LockService, memoryLock } from 'nestjs-distributed-lock';
import type { EntityManager } from 'typeorm';
import { gate } from '../../libs/lock/src/testing/strategy-contract/assertions';
import { compileWithDataSource } from '../support/typeorm/application';
import { describeOnDatabases } from '../support/typeorm/lock-bench';

describeOnDatabases('a deadlock that a nested transaction hides', (bench, isPostgres) => {
  it('stores all or nothing of an own transaction under a lock, and names the deadlock', async () => {
    const source = await bench.openDataSource();
    await source.query('CREATE TABLE seat (id int PRIMARY KEY, taken int)');
    await source.query('CREATE TABLE note (seat int)');
    await source.query('INSERT INTO seat VALUES (1, 0), (2, 0)');
    const app = await (await compileWithDataSource(source, { strategy: memoryLock() })).init();
    const firstRows = [gate(), gate()];
    const book = async (manager: EntityManager, id: number) => {
      await manager.query(`INSERT INTO note VALUES (${id})`);
      const takeBoth = async (inner: EntityManager) => {
        await inner.query(`UPDATE seat SET taken = 1 WHERE id = ${id}`);
        firstRows[id - 1].open();
        await Promise.all(firstRows.map(({ passed }) => passed));
        await inner.query(`UPDATE seat SET taken = 1 WHERE id = ${3 - id}`);
      };
      await manager.transaction(takeBoth).catch(() => undefined);
      await manager.query(`INSERT INTO note VALUES (${id})`);
    };
    const call = (id: number) =>
      app.get(LockService).run(`order:${id}`, () => source.transaction((manager) => book(manager, id)));
    const ends = await Promise.allSettled([call(1), call(2)]);
    await app.close();

    // PostgreSQL undoes only the nested transaction.
    const errors = ends.flatMap((end) => (end.status === 'rejected' ? String(end.reason) : []));
    expect(errors).toEqual(isPostgres ? [] : [expect.stringMatching(/deadlock/i)]);
    const stored = ends.flatMap(({ status }, index) =>
      status === 'fulfilled' ? [index + 1, index + 1] : [],
    );
    expect(await source.query('SELECT seat FROM note ORDER BY seat')).toEqual(
      stored.map((seat) => ({ seat })),
    );
  });
});
