/**
 * Without a data layer: learns how a COMMIT has ended. MikroORM has no event for one that fails. Its rollback event is no substitute:
 * version 7 skips that if PostgreSQL answers a COMMIT with a rollback, and code that commits by hand may never call `rollback()`.
 */
import { hasMethods } from '../../contracts/private-members.js';
import { override } from '../../contracts/wrap-method.js';

interface Broadcaster {
  dispatchEvent(event: string, tx: object): Promise<void>;
}

interface Connection {
  commit: (tx: object, events?: Broadcaster, ...more: unknown[]) => Promise<void>;
}

interface CommitListener {
  watches(tx: object): boolean;
  /** Called before the subscribers hear of the commit. */
  answered(tx: object): void;
  /** Called if the COMMIT has failed, or a subscriber after it. One that throws before it leaves the transaction open. */
  failed(tx: object): unknown;
}

export function watchCommits(given: object, listener: CommitListener): void {
  if (!hasMethods(given, 'commit')) return;
  const connection = given as Connection;
  // A test may stub the method of its class later.
  const native = Object.hasOwn(connection, 'commit')
    ? { commit: connection.commit }
    : (Object.getPrototypeOf(connection) as Connection);
  override(connection, {
    async commit(tx, events, ...more) {
      // MongoDB's handle has no such method, and its application may repeat a commit that has failed.
      if (events === undefined || !listener.watches(tx) || !('commit' in tx))
        return native.commit.call(this, tx, events, ...more);
      let step = 'open' as 'open' | 'sent' | 'answered';
      const dispatchEvent = async (event: string, handle: object): Promise<void> => {
        if (event === 'afterTransactionCommit') {
          step = 'answered';
          listener.answered(tx);
        }
        await events.dispatchEvent(event, handle);
        if (event === 'beforeTransactionCommit') step = 'sent';
      };
      try {
        await native.commit.call(
          this,
          tx,
          Object.assign(Object.create(events) as object, { dispatchEvent }),
          ...more,
        );
      } catch (error) {
        if (step === 'sent') await listener.failed(tx);
        // Not awaited, because the caller's `rollback()` needs the handle, which the work of `afterCommit()` takes away.
        if (step === 'answered') void listener.failed(tx);
        throw error;
      }
    },
  });
}
