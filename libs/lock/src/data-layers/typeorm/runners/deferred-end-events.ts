/** Defers the `afterTransactionCommit` event of a transaction inside a locked call until the call's own transaction has ended. */
import type { Level } from '../../../transactions/state/transaction-level.js';
import type { SubscriberEvent } from '../internals/private-members.js';

export type EndEvent = 'AfterTransactionCommit' | 'AfterTransactionRollback';

export function isEndEvent(event: SubscriberEvent): event is EndEvent {
  return event === 'AfterTransactionCommit' || event === 'AfterTransactionRollback';
}

/** Broadcasts an end event to the subscribers, on one runner. */
export type BroadcastEnd = (event: EndEvent) => Promise<void>;

export interface RunnerCommit {
  readonly level: Level;
  readonly broadcast: BroadcastEnd;
}

interface DeferredEnd extends RunnerCommit {
  /**
   * TypeORM's `transactionDepth` of the application's runner around this commit. A nested `startTransaction()` on that runner creates no
   * `Level`, so only the depth shows which of its rollbacks undoes this commit.
   */
  depth: number;
  isUndone: boolean;
}

/**
 * The deferred end events of one transaction. When a joined runner commits its outermost transaction, it only releases a savepoint. A
 * subscriber that publishes events after a commit must not do so yet. So subscribers get the event when the real transaction has ended: a
 * commit event if the rows were stored, and otherwise a rollback event.
 */
export class DeferredEndEvents {
  private readonly ends: DeferredEnd[] = [];

  /**
   * @param isOwnFirst - whether the real transaction's end is broadcast first, because subscribers have collected older events on its
   *   runner. It must return false if that transaction's hooks may have to reset the session's tenant, because those hooks must be the last
   *   to use the connection.
   */
  constructor(private readonly isOwnFirst: () => boolean) {}

  add(commit: RunnerCommit, depth: number): void {
    this.ends.push({ ...commit, depth, isUndone: false });
  }

  /**
   * Called when a nested transaction of the application's runner has ended, and left the runner at this depth. A rollback undoes the
   * commits that were inside it.
   */
  noteNestedEnd(event: EndEvent, depth: number): void {
    for (const end of this.ends) {
      if (end.depth <= depth) continue;
      end.depth = depth;
      end.isUndone ||= event === 'AfterTransactionRollback';
    }
  }

  /**
   * Broadcasts all deferred events, even if a subscriber throws. Then rejects with the first error of a subscriber.
   *
   * @param broadcastOwn - broadcasts the end of the real transaction
   */
  async broadcast(broadcastOwn?: () => Promise<void>): Promise<void> {
    const errors: unknown[] = [];
    const collectError = (error: unknown): void => void errors.push(error);
    const isOwnFirst = this.isOwnFirst();
    if (isOwnFirst) await broadcastOwn?.().catch(collectError);
    for (const { isUndone, level, broadcast } of this.ends.splice(0))
      await broadcast(
        isUndone || level.isUndone ? 'AfterTransactionRollback' : 'AfterTransactionCommit',
      ).catch(collectError);
    if (!isOwnFirst) await broadcastOwn?.().catch(collectError);
    if (errors.length > 0) throw errors[0];
  }
}
