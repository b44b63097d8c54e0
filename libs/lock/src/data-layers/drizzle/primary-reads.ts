/** Inside a lock, reads go to the primary, because a replica or the cache may lack what the last holder has written. */
import { processGlobal } from '../../utils/process-global.js';
import { isFirstPatch, wrapMethod } from '../../utils/wrap-method.js';
import { isInsideLock } from '../../transactions/state/transaction.js';
import { moveStatements } from './patches.js';
import { entityKindOf, type Database, type Session } from './private-members.js';

/** Maps the session of each read replica to the session of its primary. */
const primaries = processGlobal('drizzle-primaries', () => new WeakMap<Session, Session>());

export function readDrizzleFromPrimary({ session: primary }: Database, replicas: readonly Database[]): void {
  bypassCache(primary);
  for (const { session } of replicas) {
    if (session === primary) continue;
    if (!primaries.has(session)) {
      moveStatements(session, (name) => {
        const target = isInsideLock() ? primaries.get(session) : undefined;
        return target?.[name as 'prepareQuery'].bind(target);
      });
    }
    primaries.set(session, primary);
  }
}

/**
 * Makes queries inside a lock bypass Drizzle's cache, by hiding their `cacheConfig`. A statement without one neither reads nor fills the
 * cache, but a write still invalidates the cache.
 */
function bypassCache(session: Session): void {
  // Returns early if the client has no cache, because a driver for SQLite may throw at the empty statement that is prepared below.
  if ((entityKindOf(Reflect.get(session, 'cache')) ?? 'NoopCache') === 'NoopCache') return;
  const ofStatements = Object.getPrototypeOf(session.prepareQuery({ sql: '', params: [] })) as object;
  if (!isFirstPatch(ofStatements, 'cache')) return;
  wrapMethod(ofStatements, 'queryWithCache', (_query, args, self, native) =>
    native.apply(isInsideLock() ? Object.create(self, { cacheConfig: {} }) : self, args),
  );
}
