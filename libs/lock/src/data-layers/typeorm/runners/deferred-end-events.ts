import type { Level } from '../../../transactions/state/level.js';
import type { SubscriberEvent } from '../internals/private-members.js';

export type EndEvent = 'AfterTransactionCommit' | 'AfterTransactionRollback';

export function isEndEvent(event: SubscriberEvent): event is EndEvent {
  return event === 'AfterTransactionCommit' || event === 'AfterTransactionRollback';
}

/** Tells the subscribers of an event on one runner. */
export type TellEnd = (event: EndEvent) => Promise<void>;

export interface RunnerCommit {
  readonly level: Level;
  readonly tell: TellEnd;
}

interface PendingEnd extends RunnerCommit {
  /** TypeORM's depth on the application's runner. The savepoints of its `startTransaction()` are no levels. */
  depth: number;
  isUndone: boolean;
}

/**
 * The outermost commits of the joined runners of one transaction. Each has only released a savepoint, and an event bus must not take
 * that for the end. So subscribers hear of them when the transaction has ended: a commit if the rows are stored, and else a rollback.
 */
export class PendingEnds {
  private readonly ends: PendingEnd[] = [];

  /**
   * @param isOwnFirst - whether the transaction's own end is told first, because its events are older than those of the runners. That
   * must be false if its hooks may have to reset a tenant of the session: they must be the last to use the connection.
   */
  constructor(private readonly isOwnFirst: () => boolean) {}

  add(commit: RunnerCommit, depth: number): void {
    this.ends.push({ ...commit, depth, isUndone: false });
  }

  /** A nested transaction of the application's runner has ended, and left that runner at this depth. */
  noteNestedEnd(event: EndEvent, depth: number): void {
    for (const end of this.ends) {
      if (end.depth <= depth) continue;
      end.depth = depth;
      end.isUndone ||= event === 'AfterTransactionRollback';
    }
  }

  /**
   * Tells all of them, and then rejects with the first error of a subscriber.
   *
   * @param tellOwn - tells the end of the transaction itself
   */
  async tell(tellOwn?: () => Promise<void>): Promise<void> {
    const errors: unknown[] = [];
    const note = (error: unknown): void => void errors.push(error);
    const isOwnFirst = this.isOwnFirst();
    if (isOwnFirst) await tellOwn?.().catch(note);
    for (const { isUndone, level, tell } of this.ends.splice(0))
      await tell(isUndone || level.isUndone ? 'AfterTransactionRollback' : 'AfterTransactionCommit').catch(
        note,
      );
    if (!isOwnFirst) await tellOwn?.().catch(note);
    if (errors.length > 0) throw errors[0];
  }
}
