/**
 * Counts the open transactions of one pool that have asked for a lock. Each keeps its connection while it waits. When they have all
 * connections, the holder gets none for its queries, and no waiter ever gets the lock.
 */
export class PoolWatch {
  /** The most connections that the pool opens. Undefined if its client doesn't say. */
  size: number | undefined;
  private readonly transactions = new Set<object>();
  /** When they last may have filled the pool, by `performance.now()`. */
  private filledAt = -Infinity;

  /** Returns false if the transaction is counted already. */
  add(transaction: object): boolean {
    return this.transactions.size < this.transactions.add(transaction).size;
  }

  delete(transaction: object): void {
    this.check();
    this.transactions.delete(transaction);
  }

  /** The cause and remedy of a wait that began at this time, if they may have filled the pool since. */
  adviceSince(time: number): string | undefined {
    this.check();
    if (this.filledAt < time) return undefined;
    const cause =
      this.size === undefined
        ? 'Several transactions kept their connections while they waited for locks. If they filled the pool, the holder got'
        : `Transactions with locks or waits for locks had all ${this.size} connections of the pool, so the holder may have got`;
    return `${cause} none for its queries. Take the lock before the transaction, or enlarge the pool.`;
  }

  private check(): void {
    if (this.transactions.size >= (this.size ?? 2)) this.filledAt = performance.now();
  }
}
