/**
 * The nested calls and other work that have begun in a transaction and not ended, such as un-awaited event listeners. The commit waits for
 * this work: see `Transaction.settle`.
 */
import type { CallNode } from '../../core/call-tree/frames.js';
import type { Level } from './transaction-level.js';

/** Work that the commit waits for: a nested locked call, or an operation of several queries, such as TypeORM's `save()`. */
export type PendingItem = Pick<CallNode, 'label' | 'isDone' | 'commitsWithSender'>;

/**
 * How often the commit's timeout may restart, for each of the un-awaited nested calls that are running at once. The timeout restarts
 * whenever such a call ends, because a listener may make several locked calls in a row, or emit further events. The limit keeps an endless
 * loop of calls from holding the lock for ever.
 */
const MAX_RESTARTS_PER_CALL = 10;

/**
 * For this long after the commit has begun to wait, the library counts how many un-awaited nested calls run at once. That number limits how
 * often the commit's timeout restarts. A count at the very start would miss a listener that reads a row before it makes its locked call.
 */
const MAX_COUNTING_MS = 10_000;

export class PendingWork {
  /**
   * The unfinished nested calls, and operations of several queries such as `save()`. `level` is the transaction or savepoint that an
   * operation runs in. A call has none.
   */
  private readonly items = new Map<PendingItem, { hasWritten: boolean; readonly level?: Level }>();
  private calls = 0;
  /** The state of the commit's wait for unfinished work. Undefined until the commit waits. The times are those of `performance.now()`. */
  private wait:
    | { readonly since: number; progressAt: number; mostCalls: number; restarts: number }
    | undefined;

  /** @param onEnd - called when a pending call or operation has ended */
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
   * The time from which the commit's timeout counts, by `performance.now()`. At first that is the first call of this method, and later the
   * end of the last pending call.
   *
   * An import may emit an event for each row. The listeners all start when the import's method ends, and take turns at its key, so together
   * they may need minutes.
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

  /** An unfinished event listener that can write only in this transaction. After a commit, the listener's writes would reject. */
  get listener(): PendingItem | undefined {
    return this.items.keys().find(({ commitsWithSender, isDone }) => commitsWithSender === true && !isDone);
  }
}
