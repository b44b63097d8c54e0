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
   * TypeORM's `transactionDepth` of the application's transaction around the locked call, at the time of this inner commit. If the
   * application later rolls back to a smaller depth, that undoes the commit. Only the depth shows this, because the library doesn't track a
   * nested `startTransaction()` on the application's runner.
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
   * @param isOwnFirst - decides the order of the commit events. If true, the real transaction's event comes before the delayed events of
   *   inner transactions, because subscribers have collected older events on its runner. It must be false if the real transaction's hooks
   *   may reset a session setting, such as a tenant id, because those hooks must then run last.
   */
  constructor(private readonly isOwnFirst: () => boolean) {}

  add(commit: RunnerCommit, depth: number): void {
    this.ends.push({ ...commit, depth, isUndone: false });
  }

  /**
   * Called when the application has ended a nested transaction around a locked call. `depth` is TypeORM's `transactionDepth` afterwards. A
   * rollback also undoes the inner commits whose events are still held back here, so subscribers will get `afterTransactionRollback` for
   * those.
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
