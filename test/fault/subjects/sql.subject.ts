import type { FaultSubject } from './fault-subject';
import { type Dialect, MARIADB, MYSQL, OpenDatabase, POSTGRES } from './open-database';

export const sqlPostgresSubject = subjectOn(POSTGRES);
export const sqlMariadbSubject = subjectOn(MARIADB);
export const sqlMysqlSubject = subjectOn(MYSQL);

/** A lease outlives its connection and a crash of the database, so no fault excuses two holders. */
function subjectOn(dialect: Dialect): FaultSubject {
  return {
    name: `sqlLock on ${dialect.name}`,
    recipe: 'sql',
    scope: 'shared',
    processes: 3,
    tasks: 4,
    lease: 1_500,
    faults: [
      ...(['kill', 'leave', 'stop', 'delay', 'silence', 'cut'] as const),
      ...(['restart-keep', 'pause', 'client-kill'] as const),
    ],
    promises: {
      order: 'process',
      fencing: true,
      deadHolder: 'keeps its lease',
      maxIdleTime: 10_000,
      aftermath: 2_000,
      // Half a lease. The strategy ignores later answers.
      answer: 750,
      excuses: { exclusion: [], orderWhileWaiting: [], orderWhileArriving: [], longest: 4_000 },
    },
    open: async () => new OpenDatabase(await dialect.start(), dialect),
  };
}
