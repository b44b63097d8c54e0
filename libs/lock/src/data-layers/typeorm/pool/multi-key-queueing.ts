import type { ConnectionGate } from './connection-gate.js';

/**
 * How long a call with several keys may block the in-process queue of a key that it has not yet requested from the database. The time
 * starts when the call gets its connection. It is short, because that key may be free, and other calls wait for it behind this one.
 */
const MAX_UNUSED_TURN_MS = 100;

/**
 * Makes a call with several keys wait in the in-process queues of its later keys, too, before it takes a connection. Otherwise, 20 calls
 * for `['sale:<id>', 'stock:1']` would each take a connection for their own sale, and then keep that connection while they wait for the
 * product. A **turn** is the first place in one key's queue.
 *
 *     take ───────────► markConnected ─────────────► use, per key
 *     waits in memory   unused turns end in 100 ms   the turn ends with the database's response
 *
 * So while one call holds a busy key, the next call waits for the key in the database, and all others wait in memory. A call whose
 * `waitTime` ends in memory is rejected there. If hundreds of such calls queried the database instead, they would fill the pool, and would
 * be told that the database is unavailable.
 *
 * The turns can't cause a deadlock. Calls take them in the order of the locks' names, and hold nothing in the database while they do so.
 * And a call that has to wait in the database gives up its later turns, because the holder of its key may need one of them.
 */
export class LaterKeyTurns {
  private readonly names = new Set<string>();
  private timer: NodeJS.Timeout | undefined;

  /** @param first - the name of the first lock that the call will take. The call is already at the head of that lock's in-process queue. */
  constructor(
    private readonly gate: ConnectionGate,
    private readonly first: string,
  ) {}

  /**
   * For a call that locks several keys: waits until the call is first in the in-memory queue of each further key.
   *
   * @param later - the call's keys after its first one
   * @param enter - waits until the call is first in one key's queue, and rejects if that doesn't happen in time
   */
  async take<Key extends { readonly name: string }>(
    later: readonly Key[],
    enter: (key: Key) => Promise<unknown>,
  ): Promise<void> {
    const { gate, first, names } = this;
    // The keys are already sorted, but the queues must be entered in the order of the lock names, which can differ. For example, the key
    // `stock:07` sorts before `stock:1`, but its lock is named `stock:7`.
    const rising = later.filter(({ name }) => name > first).sort((a, b) => (a.name < b.name ? -1 : 1));
    const unmarked = [first];
    for (const key of rising) {
      const { name } = key;
      // Two keys may spell the same row differently. They then have the same lock, and the call enters that lock's queue only once.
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

  markConnected(): void {
    this.timer ??= setTimeout(() => this.end(), MAX_UNUSED_TURN_MS).unref();
  }

  /**
   * Runs `request`, which asks the database for the lock `name`. The call may be at the front of that lock's in-memory queue. If so, it
   * leaves the queue when the database responds, so that the next call in the queue can go on.
   */
  use<T>(name: string, request: () => Promise<T>): Promise<T> {
    if (!this.names.delete(name)) return request();
    this.gate.advance(name, 'asking');
    return request().finally(() => this.gate.leave(name));
  }

  end(): void {
    clearTimeout(this.timer);
    for (const name of this.names) this.gate.leave(name);
    this.names.clear();
  }
}
