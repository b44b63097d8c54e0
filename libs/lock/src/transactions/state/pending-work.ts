/**
 * The nested calls and other work that have begun in a transaction and not ended, such as un-awaited event listeners. The commit waits for
 * this work: see `Transaction.settle`.
 */
import type { CallNode } from '../../core/call-tree/frames.js';
import type { Level } from './transaction-level.js';

/** Work that the commit waits for: a nested locked call, or an operation of several queries, such as TypeORM's `save()`. */
export type PendingItem = Pick<CallNode, 'label' | 'isDone' | 'commitsWithSender'>;

/**
 * Keeps an endless loop of nested locked calls from delaying a commit, and so holding the lock, for ever.
 *
 * A commit waits for nested calls that nobody awaits, such as those of event listeners. Its timeout restarts whenever a call ends, because
 * a listener may make several calls in a row. This many restarts are allowed for each call that runs in parallel: 30 for 3 calls.
 */
const MAX_RESTARTS_PER_CALL = 10;

/**
 * A commit waits for nested locked calls that nobody awaits, and allows them more time the more of them run in parallel. This is for how
 * long, from the start of that wait, new calls can still raise the number of parallel calls.
 *
 * Counting only once, at the start, would miss an event listener that reads a row before it makes its locked call.
 */
const MAX_COUNTING_MS = 10_000;

export class PendingWork {
  /**
   * The work that the commit waits for: nested locked calls, and operations of several queries such as `save()`. Only an operation has a
   * `level`, which is the transaction or savepoint that it runs in.
   */
  private readonly items = new Map<PendingItem, { hasWritten: boolean; readonly level?: Level }>();
  private calls = 0;
  /** The state of the commit's wait for unfinished work. Undefined until the commit waits. The times are those of `performance.now()`. */
  private wait:
    | { readonly since: number; progressAt: number; mostCalls: number; restarts: number }
    | undefined;

  /** Creates an empty list of the work that a commit must wait for. `onEnd` is called whenever a piece of that work ends. */
  constructor(private readonly onEnd: () => void) {}

  get isEmpty(): boolean {
    return this.items.size === 0;
  }

  addCall(call: CallNode, hasWritten: boolean): void {
    const known = this.items.get(call);
    if (known !== undefined) return void (known.hasWritten ||= hasWritten);
    this.items.set(call, { hasWritten });
    this.calls += 1;
    const { wait } = this;
    if (wait !== undefined && performance.now() - wait.since < MAX_COUNTING_MS)
      wait.mostCalls = Math.max(wait.mostCalls, this.calls);
    void call.done().then(() => this.endCall(call));
  }

  /** Makes the commit wait for an operation of several queries, such as TypeORM's `save()`, until the returned function is called. */
  addOperation(label: string, level: Level, hasWritten: boolean): () => void {
    const item = { label, isDone: false };
    this.items.set(item, { hasWritten, level });
    return () => this.end(item);
  }

  /** Stops waiting for a call that has not ended. */
  forget(call: CallNode): void {
    this.items.delete(call);
  }

  private endCall(call: CallNode): void {
    const { wait } = this;
    this.calls -= 1;
    if (wait !== undefined && wait.restarts < wait.mostCalls * MAX_RESTARTS_PER_CALL) {
      wait.restarts += 1;
      wait.progressAt = performance.now();
    }
    this.end(call);
  }

  private end(item: PendingItem): void {
    if (this.items.delete(item)) this.onEnd();
  }

  /**
   * A commit waits for nested locked calls that nobody awaits. This returns the time from which the timeout of that wait counts, by
   * `performance.now()`. That is the start of the wait, or the last time that one of the calls has ended.
   *
   * A fixed timeout would be too short. An import may emit an event for each row, and the listeners of those events may need the same lock.
   * They then run one after another, which can take minutes.
   */
  lastProgress(): number {
    const now = performance.now();
    return (this.wait ??= { since: now, progressAt: now, mostCalls: this.calls, restarts: 0 }).progressAt;
  }

  hasOperationIn(outer: Level): boolean {
    return this.items.values().some(({ level }) => level?.isInside(outer) === true);
  }

  /** An unfinished call or operation that has written. A commit would store only a part of its writes. */
  get writer(): PendingItem | undefined {
    return this.items.entries().find(([item, { hasWritten }]) => hasWritten && !item.isDone)?.[0];
  }

  /**
   * An unfinished event listener that needs this transaction's lock, and so writes in this transaction. If the transaction committed now,
   * the listener's later writes would reject.
   */
  get listener(): PendingItem | undefined {
    return this.items.keys().find(({ commitsWithSender, isDone }) => commitsWithSender === true && !isDone);
  }
}
