/** Wakes a waiting call, and lets it take a connection. */
type Admit = () => void;

interface Waiter {
  readonly admit: Admit;
  /** When the call began to wait for its lock, by `performance.now()`. */
  readonly arrivedAt: number;
  /** The waiter's position in the heap. */
  index: number;
}

/**
 * The queue of locked calls that wait for permission to take a connection from the pool.
 *
 * Calls for the same key enter this queue one at a time, each after the previous one is done. In a plain FIFO queue, each of them would
 * start at the back, and the later ones would time out. So this queue alternates: it admits the call that has waited longest for its lock,
 * and then the call at the front. That way, a backlog on a few busy keys doesn't starve other keys either.
 */
export class AdmissionQueue {
  private readonly waiters = new Map<Admit, Waiter>();
  /**
   * An iterator over `waiters` that yields the call at the front of the queue. It is reused, because each new iterator would first have to
   * skip all deleted entries of the map.
   */
  private heads: Iterator<Waiter> | undefined;
  /** A binary heap with the oldest call first, because thousands of keys may wait. */
  private readonly heap: Waiter[] = [];
  private isTurnOfOldest = false;

  get size(): number {
    return this.waiters.size;
  }

  has(admit: Admit): boolean {
    return this.waiters.has(admit);
  }

  add(admit: Admit, arrivedAt: number): void {
    const waiter = { admit, arrivedAt, index: this.heap.length };
    this.waiters.set(admit, waiter);
    this.heap.push(waiter);
    this.settle(waiter);
  }

  /** Removes a call that gives up. Returns whether the call was still waiting. */
  delete(admit: Admit): boolean {
    const waiter = this.waiters.get(admit);
    if (waiter === undefined) return false;
    this.remove(waiter);
    // The iterator is dropped, because an iterator that doesn't advance keeps the map's old hash tables in memory.
    this.heads = undefined;
    return true;
  }

  /** Admits one call. At least one call must be waiting. */
  admitNext(): void {
    this.isTurnOfOldest = !this.isTurnOfOldest;
    const next = this.isTurnOfOldest
      ? this.heap[0]
      : ((this.heads ??= this.waiters.values()).next().value as Waiter);
    this.remove(next);
    next.admit();
  }

  private remove(waiter: Waiter): void {
    const last = this.heap[this.heap.length - 1];
    this.swap(waiter, last);
    this.heap.pop();
    if (last !== waiter) this.settle(last);
    this.waiters.delete(waiter.admit);
  }

  /** Moves a waiter up or down to its position in the heap. */
  private settle(waiter: Waiter): void {
    const { heap } = this;
    while (waiter.index > 0) {
      const parent = heap[(waiter.index - 1) >> 1];
      if (parent.arrivedAt <= waiter.arrivedAt) break;
      this.swap(waiter, parent);
    }
    for (let left = 2 * waiter.index + 1; left < heap.length; left = 2 * waiter.index + 1) {
      const child =
        left + 1 < heap.length && heap[left + 1].arrivedAt < heap[left].arrivedAt
          ? heap[left + 1]
          : heap[left];
      if (waiter.arrivedAt <= child.arrivedAt) break;
      this.swap(waiter, child);
    }
  }

  private swap(one: Waiter, other: Waiter): void {
    const { index } = one;
    one.index = other.index;
    other.index = index;
    this.heap[one.index] = one;
    this.heap[other.index] = other;
  }
}
