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
   * The nesting depth (TypeORM's `transactionDepth`) of the application's transaction when a locked method inside it committed. That commit
   * has only released a savepoint. So it is undone if the application later rolls back to a smaller depth.
   *
   * The depth is the only way to notice that, because the library doesn't track a nested `startTransaction()` on the application's runner.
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
   * Creates an empty list for the delayed commit events of inner transactions.
   *
   * @param isOwnFirst - returns whether the outer transaction's commit event is sent before the delayed events. It should be first if
   *   subscribers have collected older events on the outer runner, to keep the order. It must be last if its hooks may reset a session
   *   setting, such as a tenant id, that the hooks of the delayed events still need.
   */
  constructor(private readonly isOwnFirst: () => boolean) {}

  add(commit: RunnerCommit, depth: number): void {
    this.ends.push({ ...commit, depth, isUndone: false });
  }

  /**
   * Called when the application commits or rolls back a nested transaction in which a locked method has run. A rollback also undoes what
   * the method has committed in there. So the method's delayed `afterTransactionCommit` events become `afterTransactionRollback`.
   *
   * @param depth - TypeORM's `transactionDepth` after the nested transaction has ended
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
