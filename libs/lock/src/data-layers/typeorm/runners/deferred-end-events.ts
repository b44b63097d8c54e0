/** Defers the `afterTransactionCommit` event of a transaction inside a locked call until the call's own transaction has ended. */
import type { Level } from '../../../transactions/state/transaction-level.js';
import type { SubscriberEvent } from '../internals/private-members.js';

export type EndEvent = 'AfterTransactionCommit' | 'AfterTransactionRollback';

export function isEndEvent(event: SubscriberEvent): event is EndEvent {
  return event === 'AfterTransactionCommit' || event === 'AfterTransactionRollback';
}

/** Broadcasts `afterTransactionCommit` or `afterTransactionRollback` to the subscribers, as an event of one query runner. */
export type BroadcastEnd = (event: EndEvent) => Promise<void>;

export interface RunnerCommit {
  readonly level: Level;
  readonly broadcast: BroadcastEnd;
}

interface DeferredEnd extends RunnerCommit {
  /**
   * If the locked call runs inside a transaction of the application: the `transactionDepth` that this transaction's runner had at the
   * commit. The library doesn't track a nested `startTransaction()` on that runner as a `Level`. So only the depth shows whether a later
   * nested rollback undoes this commit.
   */
  depth: number;
  isUndone: boolean;
}

/**
 * The `afterTransactionCommit` events that are held back until one transaction ends. When a locked method commits a query runner of its
 * own, that only releases a savepoint in the lock's transaction. A subscriber that publishes events after a commit must not do so yet. So
 * subscribers get the event when the real transaction has ended: a commit event if the rows were stored, and otherwise a rollback event.
 */
export class DeferredEndEvents {
  private readonly ends: DeferredEnd[] = [];

  /**
   * @param isOwnFirst - whether subscribers get the real transaction's event before the held-back ones, because they have collected older
   *   events on its runner. It must return false if the real transaction's hooks may have to reset a session setting, such as `SET
   *   app.tenant_id`, because those hooks must be the last to use the connection.
   */
  constructor(private readonly isOwnFirst: () => boolean) {}

  add(commit: RunnerCommit, depth: number): void {
    this.ends.push({ ...commit, depth, isUndone: false });
  }

  /**
   * Called when a nested transaction of the application's runner has ended, and left the runner at this depth. If it was rolled back, the
   * commits inside it are undone, and subscribers will get `afterTransactionRollback` for them.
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
