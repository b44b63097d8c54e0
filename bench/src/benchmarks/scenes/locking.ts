import type { DynamicModule, INestApplicationContext } from '@nestjs/common';
import type { Database, Session } from './database';
import type { ApplicationInput } from './setups';

export type Work<T> = (session: Session) => Promise<T>;

/** How an application locks its stocks: by hand, or with the library. Each scene is written once, against this. */
export interface Locking {
  readonly imports: readonly DynamicModule[];
  /** Called once, when the application has started. */
  attach(application: INestApplicationContext): void;
  /** Locks a stock, and does the work in a transaction. */
  lock<T>(id: number, work: Work<T>): Promise<T>;
  lockAll<T>(ids: readonly number[], work: Work<T>): Promise<T>;
  /** Locks a further stock inside a locked call. */
  lockInside<T>(outer: Session, id: number, work: Work<T>): Promise<T>;
  /** Likewise, inside a savepoint. The library always sets one. */
  lockInSavepoint<T>(outer: Session, id: number, work: Work<T>): Promise<T>;
  /** For a route with the parameter `id`, whose handler calls {@link inRoute}. */
  readonly routeDecorators: readonly MethodDecorator[];
  inRoute<T>(id: number, work: Work<T>): Promise<T>;
  /** For a method with the parameter `id`. */
  methodDecorators(resource: string): readonly MethodDecorator[];
}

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
