import { describeOnDatabases, outcome } from '../../support/typeorm/lock-bench';
import { contextOf } from '../../support/typeorm/lock-data-source';
import { LockDatabase } from '../../../libs/lock/src/data-layers/typeorm/session/lock-database';
import { LockLink } from '../../../libs/lock/src/data-layers/typeorm/session/lock-link';
import { WaitLimit } from '../../../libs/lock/src/data-layers/typeorm/internals/call-wait-limit';

describeOnDatabases('a transaction of a lock', (bench) => {
  it('is lost at once when its connection ended after the begin', async () => {
    const { dataSource } = bench;
    const database = new LockDatabase(contextOf(dataSource));
    const connection = await database.checkouts.forCall(new WaitLimit(0, 5_000), 'cut');
    const { dialect } = database;
    const sentAt = performance.now();
    const begin = dialect.beginFenced([], 0, 60_000);
    const grant = dialect.grantOf(await connection.run(begin, 5_000), sentAt);
    connection.destroy('it was cut');
    const link = new LockLink(database, connection, grant, 'cut', 60_000);
    const reasons: string[] = [];
    link.session.onLost(({ reason }) => reasons.push(reason));
    expect(reasons).toEqual(['it was cut']);
    expect(link.transaction.isOpen).toBe(false);
    expect(link.session.remaining).toBe(0);
    expect(await outcome(link.commit())).toBe('LOCK_LOST');
    await link.rollback();
    await database.close();
  });
});
