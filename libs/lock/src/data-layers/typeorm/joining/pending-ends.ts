import type { Level } from '../../../transactions/level.js';
import type { SubscriberEvent } from '../private-members.js';
import type { Data } from './start-data.js';

export type EndEvent = 'AfterTransactionCommit' | 'AfterTransactionRollback';

export function isEndEvent(event: SubscriberEvent): event is EndEvent {
  return event === 'AfterTransactionCommit' || event === 'AfterTransactionRollback';
}

/** Tells the subscribers of an event on one runner. */
export type TellEnd = (event: EndEvent) => Promise<void>;

/** The outermost commit of a joined runner. */
export interface RunnerCommit {
  readonly level: Level;
  readonly tell: TellEnd;
  /** Repeats `beforeTransactionCommit` if a subscriber may have put off its work, such as an outbox, until a commit at depth 1. */
  readonly tellBeforeCommit: () => Promise<void>;
  /** The runner's own `data`, if no wrapper has seen its commit. */
  readonly data: Data | undefined;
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

  add(commit: RunnerCommit, depth: number): void {
    this.ends.push({ ...commit, depth, isUndone: false });
  }

  /** The commits that no rollback has undone, until they are told. */
  get standing(): readonly RunnerCommit[] {
    return this.ends.filter(({ isUndone, level }) => !isUndone && !level.isUndone);
  }

  /** @param tellOwn - tells that the transaction itself is about to commit */
  async tellBeforeCommit(tellOwn: () => Promise<void>): Promise<void> {
    for (const { tellBeforeCommit } of this.standing) await tellBeforeCommit();
    await tellOwn();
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
   * Tells all of them, and then rejects with the first error of a subscriber. Rollbacks come last, because a subscriber with one list
   * for all runners may clear what the transaction's own commit has to deliver.
   *
   * @param tellOwn - tells the end of the transaction itself
   */
  async tell(tellOwn?: () => Promise<void>): Promise<void> {
    const errors: unknown[] = [];
    const note = (error: unknown): void => void errors.push(error);
    const undone: PendingEnd[] = [];
    for (const end of this.ends.splice(0)) {
      if (end.isUndone || end.level.isUndone) undone.push(end);
      else await end.tell('AfterTransactionCommit').catch(note);
    }
    await tellOwn?.().catch(note);
    for (const end of undone) await end.tell('AfterTransactionRollback').catch(note);
    if (errors.length > 0) throw errors[0];
  }
}
