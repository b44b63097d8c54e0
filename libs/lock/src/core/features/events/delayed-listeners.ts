/**
 * Keeps the listeners that wait for their sender (`listener-delay.ts`) from exhausting the heap, as when an import emits an event for each
 * of its rows. The heap counts as full by the same measure as for other waiting events (`backlog.ts`).
 */
import { LockConfigurationError } from '../../../contracts/lock-error.js';
import type { TreeNode } from '../../call-tree/frames.js';
import { FreeHeap, MIN_MEASURED_EVENTS } from '../../execution/heap-monitor.js';

/** When their sender ends, all its listeners begin their calls at once, and each takes this much more memory. */
const MB_PER_CALL = 8 / 1_024;

export class DelayedListeners {
  private size = 0;
  private readonly heap = new FreeHeap();
  /** The error of each sender that has filled the heap. All its later listeners get that one error, even if memory is freed meanwhile. */
  private readonly refusals = new WeakMap<TreeNode, Error>();

  /** Counts a listener until its sender ends. */
  add(end: Promise<unknown>): void {
    this.size += 1;
    void end.then(this.remove);
  }

  private readonly remove = (): void => {
    this.size -= 1;
    if (this.size < MIN_MEASURED_EVENTS) this.heap.reset();
  };

  /** The error for a sender and its next listener, or undefined if there is room for that listener. */
  refusalOf(sender: TreeNode, listener: string, key: string): Error | undefined {
    const { size, heap, refusals } = this;
    if (
      size < MIN_MEASURED_EVENTS ||
      !(refusals.has(sender) || heap.isFull(heap.usedShare(), size * MB_PER_CALL))
    )
      return undefined;
    const message =
      `${sender.label ?? 'A transaction'} fails: it has emitted too many events for the memory that is left. ${size} calls of listeners, ` +
      `such as ${listener}, are waiting for its key "${key}". Do the work in parts, with one locked call for each part. Or write ` +
      'await emitAsync(…), which runs each listener at once.';
    return refusals.getOrInsertComputed(sender, () => new LockConfigurationError(message, { key }));
  }
}
