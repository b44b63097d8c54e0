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
  /** Likewise, and undoes the writes of a work that fails. The library always does. */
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
  const lockInSavepoint: Locking['lockInSavepoint'] = (outer, id, work) =>
    outer.transaction((session) => lockInside(session, id, work));
  const lock: Locking['lock'] = (id, work) => lockInSavepoint(client, id, work);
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
    lockInSavepoint,
    routeDecorators: [],
    inRoute: lock,
    methodDecorators: () => [],
  };
}
