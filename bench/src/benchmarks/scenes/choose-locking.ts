import type { Database, Session } from './database';
import type { Locking } from './locking';
import type { ApplicationInput } from './setups';

export async function chooseLocking(input: ApplicationInput, { session }: Database): Promise<Locking> {
  if (!input.hasLibrary) return lockingByHand(session);
  return (await import('./library-locking.js')).lockingWithLibrary(input, session);
}

/** One `SELECT … FOR UPDATE` per stock. */
function lockingByHand(client: Session): Locking {
  const lockInside: Locking['lockInside'] = async (session, id, work) => {
    await session.lockRow(id);
    return work(session);
  };
  const lock: Locking['lock'] = (id, work) => client.transaction((session) => lockInside(session, id, work));
  return {
    imports: [],
    attach() {},
    lock,
    lockAll: (ids, work) =>
      client.transaction(async (session) => {
        for (const id of ids) await session.lockRow(id);
        return work(session);
      }),
    lockInside,
    // By SQL, because the time of Prisma's own nested transactions doubles with each level. At depth 14, they took two seconds.
    async lockInSavepoint(session, id, work) {
      await session.execute(`SAVEPOINT level_${id}`);
      const result = await lockInside(session, id, work);
      await session.execute(`RELEASE SAVEPOINT level_${id}`);
      return result;
    },
    routeDecorators: [],
    inRoute: lock,
    methodDecorators: () => [],
  };
}
