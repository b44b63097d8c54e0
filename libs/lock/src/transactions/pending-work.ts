/**
 * The nested calls and other work that have begun in a transaction and not ended, such as un-awaited listeners. The commit waits for
 * them: see `Transaction.settle`.
 */
import type { CallNode } from '../core/tree/frames.js';
import type { Level } from './level.js';

/** A nested call, or an operation of several queries, such as TypeORM's `save()`. */
export type Member = Pick<CallNode, 'label' | 'isDone' | 'commitsWithSender'>;

/**
 * How often the commit's time limit may start again, for each member that is pending when the commit begins to wait. A listener may
 * make several locked calls in a row, or emit further events. But an endless loop of calls must not keep the lock for ever.
 */
const MAX_RESTARTS_PER_MEMBER = 10;

export class PendingWork {
  /** Only an operation has a `level`. */
  private readonly members = new Map<Member, { hasWritten: boolean; readonly level?: Level }>();
  private progressAt: number | undefined;
  private restartsLeft = 0;

  /** @param onEnd - called when a member has ended */
  constructor(private readonly onEnd: () => void) {}

  get isEmpty(): boolean {
    return this.members.size === 0;
  }

  addCall(call: CallNode, hasWritten: boolean): void {
    const known = this.members.get(call);
    if (known !== undefined) return void (known.hasWritten ||= hasWritten);
    this.members.set(call, { hasWritten });
    void call.done().then(() => this.end(call));
  }

  /** The operation is pending until the returned function is called. */
  addOperation(label: string, level: Level, hasWritten: boolean): () => void {
    const member = { label, isDone: false };
    this.members.set(member, { hasWritten, level });
    return () => this.end(member);
  }

  /** Stops waiting for a call that has not ended. */
  forget(call: CallNode): void {
    this.members.delete(call);
  }

  private end(member: Member): void {
    if (!this.members.delete(member)) return;
    if (this.restartsLeft > 0) {
      this.restartsLeft -= 1;
      this.progressAt = performance.now();
    }
    this.onEnd();
  }

  /**
   * The time from which the commit's limit counts, by `performance.now()`: the first call of this method, and then the end of each member.
   * The listeners of an import all start when its method ends, and take turns at its key, so together they may need minutes.
   */
  lastProgress(): number {
    if (this.progressAt === undefined) this.restartsLeft = this.members.size * MAX_RESTARTS_PER_MEMBER;
    return (this.progressAt ??= performance.now());
  }

  hasOperationIn(outer: Level): boolean {
    return this.members.values().some(({ level }) => level?.isInside(outer) === true);
  }

  /** An unfinished member that has written. A commit would store only a part of its writes. */
  get writer(): Member | undefined {
    return this.members.entries().find(([member, { hasWritten }]) => hasWritten && !member.isDone)?.[0];
  }

  /** An unfinished listener that can write in this transaction only. After a commit, its writes would be refused. */
  get listener(): Member | undefined {
    return this.members.keys().find(({ commitsWithSender, isDone }) => commitsWithSender === true && !isDone);
  }
}
