import type { ConnectionGate } from './connection-gate.js';

/** For how long a call with a connection keeps its turns at keys that it has not come to. Short, because those keys may be free. */
const KEEP_MS = 100;

/**
 * The turns of a call with several keys in the queues of its later keys. Without them, 20 calls for `['sale:<id>', 'stock:1']` would
 * each take a connection for their sale, and then wait with it for the product.
 *
 *     take ───────────► noteConnection ───────────► use, per key
 *     waits in memory   the rest ends in 100 ms     the turn ends with the database's answer
 *
 * So while one call has a busy key, the next waits for it in the database, and all others in memory. A call whose time ends
 * in memory is refused there. If hundreds of them asked the database instead, they would fill the pool, and be told that it is unavailable.
 *
 * No deadlock comes of that. Turns are taken in rising order, by calls that hold nothing in the database. And a call that is kept waiting
 * there passes its later turns on, because the holder of its key may need one of them.
 */
export class LaterTurns {
  private readonly names = new Set<string>();
  private timer: NodeJS.Timeout | undefined;

  /** @param first - the lock at which the call has its turn already */
  constructor(
    private readonly gate: ConnectionGate,
    private readonly first: string,
  ) {}

  /** @param enter - waits for one turn, and rejects if the turn doesn't come */
  async take<Key extends { readonly name: string }>(
    later: readonly Key[],
    enter: (key: Key) => Promise<unknown>,
  ): Promise<void> {
    const { gate, first, names } = this;
    // The order of keys can differ: `stock:07` is sorted before `stock:1`, but its lock is `stock:7`.
    const rising = later.filter(({ name }) => name > first).sort((a, b) => (a.name < b.name ? -1 : 1));
    const unmarked = [first];
    for (const key of rising) {
      const { name } = key;
      // Two spellings of one row have one lock.
      if (names.has(name)) continue;
      if (!gate.tryEnter(name)) {
        for (const earlier of unmarked.splice(0)) gate.advance(earlier, 'queued');
        await enter(key);
      }
      names.add(name);
      unmarked.push(name);
    }
    for (const name of names) gate.advance(name, 'connecting');
  }

  noteConnection(): void {
    this.timer ??= setTimeout(() => this.end(), KEEP_MS).unref();
  }

  /** Asks the database for a lock, and then ends the turn at it, if the call has that. */
  use<T>(name: string, ask: () => Promise<T>): Promise<T> {
    if (!this.names.delete(name)) return ask();
    this.gate.advance(name, 'asking');
    return ask().finally(() => this.gate.leave(name));
  }

  end(): void {
    clearTimeout(this.timer);
    for (const name of this.names) this.gate.leave(name);
    this.names.clear();
  }
}
