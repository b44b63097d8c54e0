import { openDataSource, prepareDatabase } from '../../support/typeorm/lock-data-source';
import { withPipeline } from '../../support/typeorm/pipeline-mode';
import type { Call } from '../history';
import type { FaultSubject } from './fault-subject';
import { CREATE_LEDGER, damageOf } from './ledger';
import { type Dialect, MARIADB, MYSQL, OpenDatabase, POSTGRES } from './open-database';

export const typeormPostgresSubject = subjectOn(POSTGRES);
export const typeormMariadbSubject = subjectOn(MARIADB);
export const typeormMysqlSubject = subjectOn(MYSQL);

/** PostgreSQL with `pg`'s option `pipeline: true`, and with carts, whose keys then leave together. */
export const typeormPipelineSubject: FaultSubject = {
  ...subjectOn({ ...POSTGRES, start: withPipeline(POSTGRES.start) }),
  name: "typeormLock with carts in pg's pipeline mode",
  hasCarts: true,
  promises: { ...typeormPostgresSubject.promises, cartsOvertake: true },
};

/**
 * The lock is a transaction. When a connection breaks, the database ends it at once, and the holder notices later. Until
 * then two calls can hold the lock, but the first one can't commit any more. So the ledger must be correct nevertheless.
 */
function subjectOn(dialect: Dialect): FaultSubject {
  return {
    name: `typeormLock on ${dialect.name}`,
    recipe: 'typeorm',
    scope: 'shared',
    processes: 3,
    tasks: 4,
    // MariaDB counts in whole seconds.
    lease: 2_000,
    faults: [
      ...(['kill', 'leave', 'stop', 'delay', 'silence', 'cut'] as const),
      ...(['restart-keep', 'pause', 'client-kill'] as const),
    ],
    promises: {
      order: 'process',
      fencing: true,
      deadHolder: 'is noticed',
      maxIdleTime: 10_000,
      aftermath: 2_000,
      answer: 1_000,
      excuses: {
        exclusion: ['cut', 'client-kill', 'restart-keep'],
        orderWhileWaiting: [
          ...['stop', 'stall', 'leave', 'delay', 'silence', 'cut'],
          ...['client-kill', 'pause', 'restart-keep'],
        ],
        orderWhileArriving: [],
        longest: 4_000,
      },
    },
    open: async () => {
      const server = await dialect.start();
      const dataSource = await openDataSource(server.url);
      await prepareDatabase(dataSource);
      await dataSource.query(CREATE_LEDGER);
      await dataSource.destroy();
      const database = new OpenDatabase(server, dialect);
      const damage = (calls: readonly Call[]) => database.connected((source) => damageOf(source, calls));
      return Object.assign(database, { damage });
    },
  };
}
