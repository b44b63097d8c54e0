/** Inside a lock, reads go to the primary, because a replica may lack what the last holder has written. */
import { isInsideLock } from '../../transactions/transaction.js';
import { sendLazyQueriesOutside } from '../stray-writes/lazy-queries.js';
import { moveStatements } from './patches.js';
import type { Database, Session } from './private-members.js';

/** Per replica. */
const primaries = new WeakMap<Session, Database>();

export function readDrizzleFromPrimary(root: Database, replicas: readonly Database[]): void {
  for (const { session } of replicas) {
    if (session === root.session) continue;
    if (!primaries.has(session))
      moveStatements(session, () => (isInsideLock() ? primaries.get(session) : undefined));
    primaries.set(session, root);
    sendLazyQueriesOutside();
  }
}
